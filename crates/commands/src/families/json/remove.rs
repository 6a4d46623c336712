//! `JSON.DEL` and `JSON.CLEAR`.

use super::document::{Document, Growth, outermost, pay_for_text};
use super::scalar::number_in;
use super::{Target, count};
use crate::arguments::Arguments;
use crate::{Context, Stop};
use flotilla_api::redis::Value;

pub(super) fn delete(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let key = arguments.key()?;
    let document = Document::open(cx, &key)?;
    let path = Target::optional(cx, arguments)?.path;
    let Some(document) = document else { return Ok(count(0)) };
    if path.is_root() {
        return cx.delete(&key).map(|_| count(1));
    }
    let matches = outermost(document.select(cx, &path)?);
    if matches.is_empty() {
        return Ok(count(0));
    }
    let old = &document.text[..];
    pay_for_text(cx, old)?;
    cx.check_room(old.len())?;
    let mut text = Vec::with_capacity(old.len());
    let mut copied = 0;
    for found in &matches {
        text.extend_from_slice(&old[copied.min(found.start)..found.start]);
        copied = found.value.end;
        if old.get(copied) == Some(&b',') {
            copied += 1;
        } else {
            text.pop_if(|last| *last == b',');
        }
    }
    text.extend_from_slice(&old[copied..]);
    if matches!(&text[..], b"[]" | b"{}") {
        cx.delete(&key)?;
    } else {
        document.save(cx, text.into_boxed_slice().into())?;
    }
    Ok(count(matches.len()))
}

pub(super) fn clear(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let document = Document::existing(cx, arguments)?;
    let path = Target::optional(cx, arguments)?.path;
    let matches = outermost(document.select(cx, &path)?);
    let (results, text) = document.change(cx, &matches, Growth::None, |_, old| {
        Ok(match *old {
            [open @ (b'[' | b'{'), _, .., close] => Some(((), vec![open, close])),
            _ if number_in(old).is_some_and(|number| number.to_f64() != 0.0) => {
                Some(((), b"0".to_vec()))
            }
            _ => None,
        })
    })?;
    let cleared = results.iter().flatten().count();
    if cleared > 0 {
        document.save(cx, text)?;
    }
    Ok(count(cleared))
}
