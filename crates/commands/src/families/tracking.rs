//! The commands of client-side caching (docs/guides/caching.md).

use crate::Parsed;
use crate::arguments::{Arguments, ParseResult, integer, is, syntax_error};
use crate::table::{NONE, commands};
use bytes::Bytes;
use flotilla_api::redis::Value;

commands! {
    "connection" {
        "client|tracking", -3, NONE, [NO_SCRIPT],
            "ON|OFF [REDIRECT id] [BCAST] [PREFIX prefix]... [OPTIN|OPTOUT] [NOLOOP]",
            "Reports changes of the keys that the client caches", Parse(tracking);
        "client|caching", 3, NONE, [NO_SCRIPT], "YES|NO",
            "Decides whether the keys of the next command are tracked", Parse(caching);
        "client|getredir", 2, NONE, [NO_SCRIPT], "",
            "Returns the connection that gets the invalidations",
            Parse(|_| Ok(Parsed::Tracking(TrackingCommand::GetRedirect)));
        "client|trackinginfo", 2, NONE, [NO_SCRIPT, VERBOSE], "",
            "Describes the tracking of the connection",
            Parse(|_| Ok(Parsed::Tracking(TrackingCommand::Info)));
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrackingCommand {
    On(Box<TrackingOptions>),
    Off,
    /// With the mode in which it is valid.
    Caching(TrackingMode),
    GetRedirect,
    Info,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackingOptions {
    pub mode: TrackingMode,
    /// Only for [`TrackingMode::Broadcast`], which has at least one.
    pub prefixes: Vec<Bytes>,
    pub redirect: Option<u64>,
    pub skips_own_writes: bool,
}

/// Which keys are tracked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrackingMode {
    #[default]
    AllReads,
    OptIn,
    OptOut,
    /// All keys with some prefixes, read or not.
    Broadcast,
}

fn tracking(arguments: &Arguments) -> ParseResult {
    let mut options = TrackingOptions::default();
    let (mut broadcasts, mut opts_in, mut opts_out) = (false, false, false);
    let mut words = arguments.words[1..].iter();
    while let Some(option) = words.next() {
        if is(option, "redirect") {
            let id = integer(words.next().ok_or_else(syntax_error)?)?;
            if options.redirect.replace(id as u64).is_some() {
                return Err(Value::error("A client can only redirect to a single other client"));
            }
        } else if is(option, "prefix") {
            options.prefixes.push(Bytes::copy_from_slice(words.next().ok_or_else(syntax_error)?));
        } else if is(option, "bcast") {
            broadcasts = true;
        } else if is(option, "optin") {
            opts_in = true;
        } else if is(option, "optout") {
            opts_out = true;
        } else if is(option, "noloop") {
            options.skips_own_writes = true;
        } else {
            return Err(syntax_error());
        }
    }
    if is(&arguments.words[0], "off") {
        return Ok(Parsed::Tracking(TrackingCommand::Off));
    }
    if !is(&arguments.words[0], "on") {
        return Err(syntax_error());
    }
    if !broadcasts && !options.prefixes.is_empty() {
        return Err(Value::error("PREFIX option requires BCAST mode to be enabled"));
    }
    if broadcasts && options.prefixes.is_empty() {
        options.prefixes.push(Bytes::new());
    }
    options.mode = match (broadcasts, opts_in, opts_out) {
        (false, false, false) => TrackingMode::AllReads,
        (false, true, false) => TrackingMode::OptIn,
        (false, false, true) => TrackingMode::OptOut,
        (true, false, false) => TrackingMode::Broadcast,
        (true, ..) => return Err(Value::error("OPTIN and OPTOUT are not compatible with BCAST")),
        (false, true, true) => {
            return Err(Value::error("You can't specify both OPTIN mode and OPTOUT mode"));
        }
    };
    Ok(Parsed::Tracking(TrackingCommand::On(Box::new(options))))
}

fn caching(arguments: &Arguments) -> ParseResult {
    let mode = match &arguments.words[0] {
        word if is(word, "yes") => TrackingMode::OptIn,
        word if is(word, "no") => TrackingMode::OptOut,
        _ => return Err(syntax_error()),
    };
    Ok(Parsed::Tracking(TrackingCommand::Caching(mode)))
}
