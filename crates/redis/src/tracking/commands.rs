//! `CLIENT TRACKING`, `CACHING`, `GETREDIR` and `TRACKINGINFO`, with the errors of Redis.

use super::{Enabled, Tracking};
use crate::Session;
use crate::subscribers::Tracker;
use TrackingMode::{Broadcast, OptIn, OptOut};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{TrackingCommand, TrackingMode, TrackingOptions};
use flotilla_types::KEY_BYTES_MAX;

/// Of one connection. Each new one is compared with all others.
const PREFIXES_MAX: usize = 1_000;
const NO_TARGET: &str = "The client ID you want redirect to does not exist: both connections need \
                         the same node and user";

impl Session<'_> {
    pub(crate) async fn run_tracking(&mut self, call: TrackingCommand) -> Result<Value, Value> {
        match call {
            TrackingCommand::On(options) => Box::pin(self.turn_on(*options)).await?,
            TrackingCommand::Off => self.tracking.turn_off(),
            TrackingCommand::Caching(mode) => self.tracking.reverse(mode)?,
            TrackingCommand::GetRedirect => return Ok(self.tracking.redirect()),
            TrackingCommand::Info => return self.service.admit_reply(self.tracking.describe()),
        }
        Ok(Value::OK)
    }

    /// If tracking is on already, its keys and prefixes stay.
    async fn turn_on(&mut self, mut options: TrackingOptions) -> Result<(), Value> {
        let service = self.service;
        let subscribers = service.shared.subscribers();
        let caller = self.user.caller();
        let find = |id| subscribers.find_target(id, &caller).ok_or_else(|| Value::error(NO_TARGET));
        let redirect = options.redirect.map(find).transpose()?;
        let tracker = if let Some(on) = &self.tracking.on {
            check_mode(on.options.mode, options.mode)?;
            options.prefixes.retain(|new| !new.is_empty() || !on.options.prefixes.contains(new));
            check_prefixes(&on.options.prefixes, &options.prefixes)?;
            self.add_prefixes(&on.tracker, &options.prefixes).await?;
            options.prefixes.extend_from_slice(&on.options.prefixes);
            self.tracking.on.take().expect("tracking is on").tracker
        } else {
            check_prefixes(&[], &options.prefixes)?;
            let added =
                subscribers.add_tracker(caller.rights.databases, service.node.clone()).await;
            let tracker = added.map_err(|failure| service.failure_reply(failure))?;
            self.add_prefixes(&tracker, &options.prefixes).await?;
            tracker
        };
        tracker.inbox.redirect_to(redirect.clone().unwrap_or_default());
        tracker.ignore_signer(options.skips_own_writes.then_some(caller.client));
        options.prefixes.sort_by(Ord::cmp);
        let enabled =
            Enabled { tracker, options, redirect, is_redirect_broken: false, is_reversed: false };
        self.tracking.on = Some(Box::new(enabled));
        Ok(())
    }

    async fn add_prefixes(&self, tracker: &Tracker, prefixes: &[Bytes]) -> Result<(), Value> {
        if prefixes.is_empty() {
            return Ok(());
        }
        let added = tracker.add_prefixes(prefixes, self.service.node.clone()).await;
        added.map_err(|failure| self.service.failure_reply(failure))
    }
}

impl Tracking {
    /// `CLIENT CACHING`, with the word that is valid in `mode`.
    pub(crate) fn reverse(&mut self, mode: TrackingMode) -> Result<(), Value> {
        let Some(on) = &mut self.on else {
            return Err(Value::error(
                "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN \
                 or OPTOUT mode enabled",
            ));
        };
        if on.options.mode != mode {
            let (word, mode) = if mode == OptIn { ("YES", "OPTIN") } else { ("NO", "OPTOUT") };
            return Err(Value::error(format_args!(
                "CLIENT CACHING {word} is only valid when tracking is enabled in {mode} mode."
            )));
        }
        on.is_reversed = true;
        Ok(())
    }

    pub(crate) fn redirect(&self) -> Value {
        Value::Integer(self.on.as_ref().map_or(-1, |on| on.options.redirect.unwrap_or(0) as i64))
    }

    pub(crate) fn describe(&self) -> Value {
        let flags = self.on.as_ref().map_or(vec![Value::bulk("off")], |on| on.flags());
        let prefixes = self.on.iter().flat_map(|on| &on.options.prefixes);
        Value::Map(vec![
            ("flags", Value::Set(flags)),
            ("redirect", self.redirect()),
            ("prefixes", Value::Array(prefixes.cloned().map(Value::Bulk).collect())),
        ])
    }
}

impl Enabled {
    fn flags(&self) -> Vec<Value> {
        let mode = self.options.mode;
        let flags = [
            ("on", true),
            ("bcast", mode == Broadcast),
            ("optin", mode == OptIn),
            ("caching-yes", mode == OptIn && self.is_reversed),
            ("optout", mode == OptOut),
            ("caching-no", mode == OptOut && self.is_reversed),
            ("noloop", self.options.skips_own_writes),
            ("broken_redirect", self.is_redirect_broken),
        ];
        flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| Value::bulk(flag)).collect()
    }
}

fn check_mode(old: TrackingMode, new: TrackingMode) -> Result<(), Value> {
    let subject = match (old, new) {
        _ if (old == Broadcast) != (new == Broadcast) => "BCAST mode on/off",
        (OptIn, OptOut) | (OptOut, OptIn) => "OPTIN/OPTOUT mode",
        _ => return Ok(()),
    };
    Err(Value::error(format_args!(
        "You can't switch {subject} before disabling tracking for this client, and then \
         re-enabling it with a different mode."
    )))
}

fn check_prefixes(old: &[Bytes], new: &[Bytes]) -> Result<(), Value> {
    if old.len() + new.len() > PREFIXES_MAX || new.iter().any(|one| one.len() > KEY_BYTES_MAX) {
        return Err(Value::error(format_args!(
            "a connection may track {PREFIXES_MAX} prefixes of up to {KEY_BYTES_MAX} bytes"
        )));
    }
    for (at, prefix) in new.iter().enumerate() {
        let overlaps = |other: &&Bytes| other.starts_with(prefix) || prefix.starts_with(other);
        for (others, kind) in [(old, "an existing"), (&new[at + 1..], "another provided")] {
            if let Some(other) = others.iter().find(overlaps) {
                return Err(Value::error(format_args!(
                    "Prefix '{}' overlaps with {kind} prefix '{}'. Prefixes for a single client \
                     must not overlap.",
                    prefix.escape_ascii(),
                    other.escape_ascii()
                )));
            }
        }
    }
    Ok(())
}
