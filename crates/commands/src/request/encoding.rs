//! The bytes of calls and their replies. Decoded words and values share the memory of their input.

use super::values::{decode_value, decode_values, encode_value, encode_values};
use super::{Answer, CallReply, CallRequest, Caller, Hints};
use crate::Invocation;
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_api::redis::Protocol;
use flotilla_types::Space;
use flotilla_types::wire::{DecodeError, Reader, Write};
use std::collections::BTreeMap;
use std::sync::Arc;

const FORMAT: u8 = 1;
/// Begins a call with a space for its reply, or with absent watched keys. Both follow, and then a
/// call of [`FORMAT`].
const FORMAT_WITH_SPACE: u8 = 2;
/// Begins a call with units. These follow, and then one of the other formats.
const FORMAT_WITH_UNITS: u8 = 8;
/// Begins a call with hints. These follow, and then one of the other formats.
const FORMAT_WITH_HINTS: u8 = 7;
/// Begins a call that returns a job. One of the other formats follows.
const FORMAT_RETURNING: u8 = 6;
/// Begins a call with a route. That follows, and then one of the other formats.
const FORMAT_ROUTED: u8 = 5;
/// Begins a signed call. One of the other formats follows.
const FORMAT_SIGNED: u8 = 4;
/// Begins a call from a node of 0.7 with the libraries of its functions, which are ignored. These
/// follow, and then a call of a lower format.
const FORMAT_WITH_FUNCTIONS: u8 = 3;
/// The only valid value of the byte before the waiting time.
const RESERVED: u8 = 0;
/// Enough for a usual call without its words, and for a short reply.
const FIXED_BYTES: usize = 96;

impl CallRequest {
    pub fn encode(&self) -> Bytes {
        let word_bytes: usize = self.words().map(|word| 8 + word.len()).sum();
        let mut out = BytesMut::with_capacity(FIXED_BYTES + word_bytes);
        if !self.units.is_empty() {
            assert_eq!(self.units.len(), self.commands.len(), "each command has a unit");
            out.write_value(&(FORMAT_WITH_UNITS, &self.units));
        }
        if self.hints != Hints::default() {
            out.write_value(&(FORMAT_WITH_HINTS, self.hints));
        }
        if self.returns_job {
            out.put_u8(FORMAT_RETURNING);
        }
        if let Some(route) = &self.route {
            out.write_value(&(FORMAT_ROUTED, route));
        }
        if self.is_signed {
            out.put_u8(FORMAT_SIGNED);
        }
        if self.reply_space.is_some() || !self.absent_since.is_empty() {
            out.write_value(&(FORMAT_WITH_SPACE, self.reply_space, &self.absent_since));
        }
        out.put_u8(FORMAT);
        out.write_bytes(&self.caller.user);
        out.write_value(&self.caller.rights);
        out.put_u64_le(self.caller.client);
        out.write_value(&self.space);
        out.write_bool(self.protocol == Protocol::Resp3);
        out.put_u32_le(self.commands.len() as u32);
        for Invocation { words, .. } in &self.commands {
            out.put_u32_le(words.len() as u32);
            for word in words {
                out.write_bytes(word);
            }
        }
        out.write_value(&(&self.watched, &self.scripts, RESERVED, self.waited_ms));
        out.write_bool(self.is_all_or_nothing);
        out.freeze()
    }

    pub fn decode(bytes: Bytes) -> Result<CallRequest, DecodeError> {
        let mut r = Reader::new(bytes);
        let units = if r.skip_if(FORMAT_WITH_UNITS) { r.value("units")? } else { Vec::new() };
        let hints = if r.skip_if(FORMAT_WITH_HINTS) { r.value("hints")? } else { Hints::default() };
        let returns_job = r.skip_if(FORMAT_RETURNING);
        let route = if r.skip_if(FORMAT_ROUTED) { Some(r.value("route")?) } else { None };
        let is_signed = r.skip_if(FORMAT_SIGNED);
        if r.skip_if(FORMAT_WITH_FUNCTIONS) {
            r.value::<BTreeMap<Bytes, [u8; 20]>>("functions")?;
        }
        let (reply_space, absent_since) = if r.skip_if(FORMAT_WITH_SPACE) {
            r.value("space and absent keys")?
        } else {
            (None, Vec::new())
        };
        let mut r = open(r.rest())?;
        let request = CallRequest {
            is_signed,
            route,
            returns_job,
            hints,
            units,
            was_held_up: false,
            absent_since,
            reply_space,
            caller: Arc::new(Caller {
                user: r.bytes("user")?,
                rights: r.value("rights")?,
                client: r.u64("client")?,
            }),
            space: decode_database(&mut r)?,
            protocol: if r.bool("protocol")? { Protocol::Resp3 } else { Protocol::Resp2 },
            commands: decode_list(&mut r, decode_invocation)?,
            watched: r.value("watched keys")?,
            scripts: r.value("scripts")?,
            waited_ms: match r.u8("reserved byte")? {
                RESERVED => r.value("waiting time")?,
                other => return Err(DecodeError::Invalid("reserved byte", other.into())),
            },
            is_all_or_nothing: r.bool("all or nothing")?,
        };
        r.finish()?;
        match request.units.len() {
            count if count == 0 || count == request.commands.len() => Ok(request),
            count => Err(DecodeError::Invalid("number of units", count as u64)),
        }
    }
}

impl CallReply {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(FIXED_BYTES);
        out.put_u8(FORMAT);
        match self {
            CallReply::Done(Answer { values, has_written, version, notes }) => {
                out.write_value(&(0u8, has_written, version, notes));
                encode_values(values, 0, &mut out);
            }
            CallReply::WatchFailed => out.put_u8(1),
            CallReply::Refused(error) => {
                out.put_u8(2);
                encode_value(error, 0, &mut out);
            }
            CallReply::NeedsScript(sha) => out.write_value(&(3u8, sha)),
            CallReply::NeedsSpace(bytes) => out.write_value(&(4u8, bytes)),
        }
        out.freeze()
    }

    pub fn decode(bytes: Bytes) -> Result<CallReply, DecodeError> {
        let mut r = open(bytes)?;
        let reply = match r.u8("reply kind")? {
            0 => CallReply::Done(Answer {
                has_written: r.bool("has written")?,
                version: r.value("version")?,
                notes: r.value("notes")?,
                values: decode_values(&mut r, 0)?,
            }),
            1 => CallReply::WatchFailed,
            2 => CallReply::Refused(decode_value(&mut r, 0)?),
            3 => CallReply::NeedsScript(r.value("script")?),
            4 => CallReply::NeedsSpace(r.u32("space")?),
            other => return Err(DecodeError::Invalid("reply kind", other.into())),
        };
        r.finish()?;
        Ok(reply)
    }
}

fn open(bytes: Bytes) -> Result<Reader, DecodeError> {
    let mut r = Reader::new(bytes);
    match r.u8("call format")? {
        FORMAT => Ok(r),
        other => Err(DecodeError::Invalid("call format", other.into())),
    }
}

fn decode_invocation(r: &mut Reader) -> Result<Invocation, DecodeError> {
    decode_list(r, |r| r.bytes("word")).map(Invocation::resolve_or_defer)
}

fn decode_database(r: &mut Reader) -> Result<Space, DecodeError> {
    let number = r.u8("database")?;
    Space::database(number).ok_or(DecodeError::Invalid("database", number.into()))
}

pub(super) fn decode_list<T>(
    r: &mut Reader,
    mut decode: impl FnMut(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    /// Lists nest, so their counts could claim much more memory than the input has bytes.
    const RESERVED_MAX: usize = 256;
    let count = r.count(1, "items")?;
    let mut items = Vec::with_capacity(count.min(RESERVED_MAX));
    for _ in 0..count {
        items.push(decode(r)?);
    }
    Ok(items)
}
