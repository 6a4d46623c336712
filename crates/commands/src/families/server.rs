//! The commands that describe the node.

use crate::Parsed::{self, Server};
use crate::ServerCommand;
use crate::arguments::{Arguments, NAMES_MAX, ParseResult, integer, syntax_error};
use crate::table::describe::help;
use crate::table::{NONE, commands};
use flotilla_api::redis::{Pattern, Value};
use flotilla_types::parse_integer;

commands! {
    "generic" {
        "wait", 3, NONE, [], "replicas timeout",
            "Returns at once: acknowledged writes are on a majority",
            Parse(|a| wait(a, ServerCommand::Wait));
        "waitaof", 4, NONE, [], "local replicas timeout",
            "Returns at once: acknowledged writes are synced on a majority",
            Parse(wait_for_sync);
    }
    "server" {
        "info", -1, NONE, [VERBOSE], "[section...]",
            "Describes the node", Parse(info);
        "time", 1, NONE, [FAST, VERBOSE], "",
            "Returns the time of the node", Parse(|_| Ok(Server(ServerCommand::Time)));
        "save", 1, NONE, [NO_SCRIPT, NO_MULTI, VERBOSE], "",
            "Returns at once: all writes are on disk. It writes no dump.rdb",
            Parse(|_| Ok(Parsed::Reply(Value::OK)));
        "bgsave", -1, NONE, [NO_SCRIPT, VERBOSE], "[SCHEDULE]",
            "The same as SAVE, with the reply of a save in the background",
            Parse(save_in_background);
        "bgrewriteaof", 1, NONE, [NO_SCRIPT, VERBOSE], "",
            "Has no effect: the node shortens its log automatically", Parse(rewrite_log);
        "lastsave", 1, NONE, [FAST, VERBOSE], "",
            "Returns the present time: all writes are on disk",
            Parse(|_| Ok(Server(ServerCommand::LastSave)));
        "config", -2, NONE, [CONTAINER, VERBOSE], "",
            "Commands for settings", Parse(help);
        "config|get", -3, NONE, [VERBOSE], "pattern...",
            "Returns the settings that clients ask for", Parse(config);
        "config|help", 2, NONE, [HELP, VERBOSE], "",
            "Lists the subcommands", Parse(help);
    }
}

fn info(arguments: &Arguments) -> ParseResult {
    Ok(Server(ServerCommand::Info(arguments.words.iter().take(NAMES_MAX).cloned().collect())))
}

/// Clients compare the text of this reply, and of the next one.
fn save_in_background(arguments: &Arguments) -> ParseResult {
    match arguments.words {
        [] => {}
        [word] if word.eq_ignore_ascii_case(b"schedule") => {}
        _ => return Err(syntax_error()),
    }
    Ok(Parsed::Reply(Value::Status("Background saving started")))
}

fn rewrite_log(_: &Arguments) -> ParseResult {
    Ok(Parsed::Reply(Value::Status("Background append only file rewriting started")))
}

fn config(arguments: &Arguments) -> ParseResult {
    let patterns = arguments
        .words
        .iter()
        .take(NAMES_MAX)
        .map(|word| Pattern::parse(&word.to_ascii_lowercase()));
    Ok(Parsed::Server(ServerCommand::Config(patterns.collect::<Result<_, _>>()?)))
}

fn wait_for_sync(arguments: &Arguments) -> ParseResult {
    if !matches!(integer(&arguments.words[0])?, 0 | 1) {
        return Err(Value::error("value is out of range, value must between 0 and 1"));
    }
    if integer(&arguments.words[1])? < 0 {
        return Err(Value::error("value is out of range, must be positive"));
    }
    wait(arguments, ServerCommand::WaitForSync)
}

fn wait(arguments: &Arguments, call: ServerCommand) -> ParseResult {
    let (timeout, counts) = arguments.words.split_last().expect("the arity is checked");
    for count in counts {
        integer(count)?;
    }
    match parse_integer(timeout) {
        Some(0..) => Ok(Parsed::Server(call)),
        Some(_) => Err(Value::error("timeout is negative")),
        None => Err(Value::error("timeout is not an integer or out of range")),
    }
}
