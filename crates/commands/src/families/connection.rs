//! The commands that change or describe a connection.

use crate::Parsed::{self, Connection};
use crate::arguments::{Arguments, ParseResult, database, is, shown, syntax_error, wrong_arity};
use crate::table::describe::help;
use crate::table::{NONE, commands};
use crate::{ClientCommand, ConnectionCommand, Context, Credentials, Stop};
use flotilla_api::redis::{Protocol, Value};
use flotilla_types::parse_integer;

const NAME_BYTES_MAX: usize = 1024;

commands! {
    "connection" {
        "ping", -1, NONE, [FAST, WHILE_SUBSCRIBED, PING], "[message]",
            "Returns PONG, or the message", Parse(ping);
        "echo", 2, NONE, [FAST], "message",
            "Returns the message", Parse(ping);
        "hello", -1, NONE, [FAST, NO_AUTH], "[2|3 [AUTH user password] [SETNAME name]]",
            "Selects the protocol version", Parse(hello),
            secrets_from: 2;
        "auth", -2, NONE, [FAST, NO_AUTH], "[user] password",
            "Authenticates the connection", Parse(auth),
            secrets_from: 1;
        "select", 2, NONE, [FAST, SELECT], "database",
            "Selects one of the databases 0 to 15", Both(select, select_in_call);
        "quit", -1, NONE, [FAST, NO_AUTH, SKIPS_QUEUE, WHILE_SUBSCRIBED], "",
            "Closes the connection", Parse(|_| Ok(Connection(ConnectionCommand::Quit)));
        "reset", 1, NONE, [FAST, NO_AUTH, SKIPS_QUEUE, WHILE_SUBSCRIBED], "",
            "Resets the connection", Parse(|_| Ok(Connection(ConnectionCommand::Reset)));
        "client", -2, NONE, [CONTAINER], "",
            "Commands for connections", Parse(help);
        "client|id", 2, NONE, [], "",
            "Returns the number of the connection", Parse(|_| Ok(client(ClientCommand::Id)));
        "client|info", 2, NONE, [VERBOSE], "",
            "Describes the connection", Parse(|_| Ok(client(ClientCommand::Info)));
        "client|getname", 2, NONE, [VERBOSE], "",
            "Returns the name of the connection",
            Parse(|_| Ok(client(ClientCommand::GetName)));
        "client|setname", 3, NONE, [], "name",
            "Names the connection",
            Parse(|a| Ok(client(ClientCommand::SetName(name(&a.words[0], "Client names")?))));
        "client|setinfo", 4, NONE, [], "LIB-NAME|LIB-VER value",
            "Names the client library", Parse(set_info);
        "client|no-evict", 3, NONE, [], "ON|OFF",
            "Has no effect", Parse(ignore_switch);
        "client|no-touch", 3, NONE, [], "ON|OFF",
            "Has no effect: keys have no access time", Parse(ignore_switch);
        "client|help", 2, NONE, [HELP, VERBOSE], "",
            "Lists the subcommands", Parse(help);
    }
}

fn name(word: &[u8], subject: &str) -> Result<String, Value> {
    match word.iter().all(u8::is_ascii_graphic) {
        true if word.len() <= NAME_BYTES_MAX => Ok(String::from_utf8_lossy(word).into_owned()),
        true => Err(Value::error(format_args!(
            "{subject} cannot be longer than {NAME_BYTES_MAX} bytes."
        ))),
        false => Err(Value::error(format_args!(
            "{subject} cannot contain spaces, newlines or special characters."
        ))),
    }
}

fn ping(arguments: &Arguments) -> ParseResult {
    match arguments.words {
        [] => Ok(Parsed::Reply(Value::Status("PONG"))),
        [message] => Ok(Parsed::Reply(Value::Bulk(message.clone()))),
        _ => Err(wrong_arity(arguments.name)),
    }
}

fn hello(arguments: &Arguments) -> ParseResult {
    let protocol = match arguments.words.first().map(|word| parse_integer(word)) {
        None => None,
        Some(Some(2)) => Some(Protocol::Resp2),
        Some(Some(3)) => Some(Protocol::Resp3),
        Some(Some(_)) => {
            return Err(Value::Error("NOPROTO unsupported protocol version".to_owned()));
        }
        Some(None) => {
            return Err(Value::error("Protocol version is not an integer or out of range"));
        }
    };
    let (mut credentials, mut client, mut options) =
        (None, None, arguments.words.get(1..).unwrap_or_default());
    loop {
        match options {
            [] => {
                return Ok(Parsed::Connection(ConnectionCommand::Hello {
                    protocol,
                    credentials: credentials.map(Box::new),
                    name: client.map(Box::new),
                }));
            }
            [option, user, token, rest @ ..] if is(option, "auth") => {
                (credentials, options) =
                    (Some(Credentials { user: Some(user.clone()), token: token.clone() }), rest);
            }
            [option, word, rest @ ..] if is(option, "setname") => {
                let checked = name(word, "Client names");
                // The first wrong option decides, and only the connection can check a password.
                options = match &checked {
                    Ok(_) => rest,
                    Err(_) if credentials.is_some() => &[],
                    Err(error) => return Err(error.clone()),
                };
                client = Some(checked);
            }
            [option, ..] => {
                return Err(Value::error(format_args!(
                    "Syntax error in HELLO option '{}'",
                    shown(option)
                )));
            }
        }
    }
}

fn auth(arguments: &Arguments) -> ParseResult {
    match arguments.words {
        [user @ .., token] if user.len() < 2 => {
            Ok(Parsed::Connection(ConnectionCommand::Auth(Box::new(Credentials {
                user: user.first().cloned(),
                token: token.clone(),
            }))))
        }
        _ => Err(syntax_error()),
    }
}

fn select(arguments: &Arguments) -> ParseResult {
    Ok(Connection(ConnectionCommand::Select(database(&arguments.words[0])?)))
}

fn select_in_call(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    cx.set_space(database(&arguments.words[0])?);
    Ok(Value::OK)
}

fn ignore_switch(Arguments { words, .. }: &Arguments) -> ParseResult {
    let is_valid = is(&words[0], "on") || is(&words[0], "off");
    if is_valid { Ok(Parsed::Reply(Value::OK)) } else { Err(syntax_error()) }
}

fn set_info(Arguments { words, .. }: &Arguments) -> ParseResult {
    let value = name(&words[1], &shown(&words[0]));
    match &words[0] {
        option if is(option, "lib-name") => Ok(client(ClientCommand::SetLibrary(value?))),
        option if is(option, "lib-ver") => Ok(client(ClientCommand::SetLibraryVersion(value?))),
        option => Err(Value::error(format_args!("Unrecognized option '{}'", shown(option)))),
    }
}

fn client(call: ClientCommand) -> Parsed {
    Connection(ConnectionCommand::Client(call))
}
