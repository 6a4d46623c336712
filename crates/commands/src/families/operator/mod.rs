//! The commands with which operators inspect a node and its clients
//! (docs/operations/redis-tools.md).

mod clients;
mod users;

pub use clients::{ClientAction, ClientFilter, ClientQuery, ClientType};
pub use users::AclCommand;

use crate::Parsed;
use crate::ServerCommand;
use crate::arguments::{Arguments, NAMES_MAX, ParseResult, shown, syntax_error};
use crate::table::describe::help;
use crate::table::{NONE, commands, modules};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::parse_integer;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorCommand {
    Clients(Box<ClientQuery>),
    Monitor,
    /// With the number of entries.
    ReadSlowLog(usize),
    CountSlowLog,
    ClearSlowLog,
    /// Names in lower case, and values.
    Configure(Vec<(String, Bytes)>),
    ResetStatistics,
    WhoAmI,
    Acl(Box<AclCommand>),
}

commands! {
    "connection" {
        "client|list", -2, NONE, [NO_SCRIPT, VERBOSE], "[TYPE type] [ID id...]",
            "Describes the connections of all nodes", Parse(clients::list);
        "client|kill", -3, NONE, [NO_SCRIPT], "address|filter value...",
            "Closes connections on any node", Parse(clients::kill);
        "client|unblock", -3, NONE, [ADMIN, NO_SCRIPT], "id [TIMEOUT|ERROR]",
            "Ends the blocking command of a client on any node", Parse(clients::unblock);
    }
    "server" {
        "config|set", -4, NONE, [NO_SCRIPT, VERBOSE], "name value...",
            "Configures keyspace events and the slow log", Parse(configure),
            secrets_from: 3;
        "config|resetstat", 2, NONE, [ADMIN, NO_SCRIPT, VERBOSE], "",
            "Resets the counters of INFO", Parse(|_| call(OperatorCommand::ResetStatistics));
        "monitor", 1, NONE, [ADMIN, NO_SCRIPT, NO_MULTI, VERBOSE], "",
            "Streams the commands that this node receives",
            Parse(|_| call(OperatorCommand::Monitor));
        "slowlog", -2, NONE, [CONTAINER, VERBOSE], "",
            "Commands for the slow log", Parse(help);
        "slowlog|get", -2, NONE, [ADMIN, VERBOSE], "[count]",
            "Returns the latest slow commands of this node", Parse(read_slow_log);
        "slowlog|len", 2, NONE, [ADMIN, VERBOSE], "",
            "Counts the entries of the slow log", Parse(|_| call(OperatorCommand::CountSlowLog));
        "slowlog|reset", 2, NONE, [ADMIN, VERBOSE], "",
            "Clears the slow log", Parse(|_| call(OperatorCommand::ClearSlowLog));
        "slowlog|help", 2, NONE, [HELP, VERBOSE], "",
            "Lists the subcommands", Parse(help);
        "latency", -2, NONE, [CONTAINER, VERBOSE], "",
            "Commands for the latency monitor, which is off", Parse(help);
        "latency|latest", 2, NONE, [NO_SCRIPT, VERBOSE], "",
            "Returns an empty list: the latency monitor is off", Parse(empty_list);
        "latency|histogram", -2, NONE, [NO_SCRIPT, VERBOSE], "[command...]",
            "Returns an empty map: latency tracking is off",
            Parse(|_| Ok(Parsed::Reply(Value::Map(Vec::new()))));
        "latency|help", 2, NONE, [HELP, VERBOSE], "",
            "Lists the subcommands", Parse(help);
        "role", 1, NONE, [NO_SCRIPT, FAST, VERBOSE], "",
            "Returns master, unless a Sentinel calls this node a replica",
        Parse(|_| Ok(Parsed::Server(ServerCommand::Role)));
        "acl", -2, NONE, [CONTAINER, VERBOSE], "",
            "Commands for users", Parse(help);
        "acl|whoami", 2, NONE, [NO_SCRIPT, VERBOSE], "",
            "Returns the user of the connection", Parse(|_| call(OperatorCommand::WhoAmI));
        "acl|setuser", -3, NONE, [ADMIN, NO_SCRIPT, VERBOSE], "user [rule...]",
            "Creates or changes a user", Parse(users::set),
            secrets_from: 2;
        "acl|getuser", 3, NONE, [ADMIN, NO_SCRIPT, VERBOSE], "user",
            "Returns the rules of a user", Parse(users::get);
        "acl|deluser", -3, NONE, [ADMIN, NO_SCRIPT, VERBOSE], "user...",
            "Deletes users", Parse(users::delete);
        "acl|list", 2, NONE, [ADMIN, NO_SCRIPT, VERBOSE], "",
            "Returns the rules of all users", Parse(|_| users::call(AclCommand::List));
        "acl|users", 2, NONE, [ADMIN, NO_SCRIPT, VERBOSE], "",
            "Returns the names of the users", Parse(|_| users::call(AclCommand::Names));
        "acl|save", 2, NONE, [ADMIN, NO_SCRIPT, VERBOSE], "",
            "Has no effect: each change of a user is stored at once",
            Parse(|_| users::call(AclCommand::Save));
        "acl|cat", -2, NONE, [NO_SCRIPT, VERBOSE], "[category]",
            "Returns the categories, or the commands of one", Parse(users::categories);
        "acl|help", 2, NONE, [HELP, VERBOSE], "",
            "Lists the subcommands", Parse(help);
        "module", -2, NONE, [CONTAINER, VERBOSE], "",
            "Commands for modules", Parse(help);
        "module|list", 2, NONE, [NO_SCRIPT, VERBOSE], "",
            "Names the modules of Redis whose commands are built in", Parse(modules::list);
        "module|help", 2, NONE, [HELP, VERBOSE], "",
            "Lists the subcommands", Parse(help);
    }
}

impl OperatorCommand {
    pub fn needs_admin(&self) -> bool {
        match self {
            OperatorCommand::WhoAmI => false,
            OperatorCommand::Clients(query) => matches!(query.action, ClientAction::Unblock { .. }),
            // Applications set this when they start. A confined user can only add events.
            OperatorCommand::Configure(settings) => {
                settings.iter().any(|(name, _)| name != "notify-keyspace-events")
            }
            _ => true,
        }
    }
}

fn call(call: OperatorCommand) -> ParseResult {
    Ok(Parsed::Operator(call))
}

fn empty_list(_: &Arguments) -> ParseResult {
    Ok(Parsed::Reply(Value::Array(Vec::new())))
}

fn configure(arguments: &Arguments) -> ParseResult {
    let (pairs, rest) = arguments.words.as_chunks();
    if !rest.is_empty() || pairs.len() > NAMES_MAX {
        return Err(syntax_error());
    }
    let settings = pairs.iter().map(|[name, value]| (shown(name).to_lowercase(), value.clone()));
    call(OperatorCommand::Configure(settings.collect()))
}

fn read_slow_log(arguments: &Arguments) -> ParseResult {
    call(OperatorCommand::ReadSlowLog(match arguments.words {
        [] => 10,
        [count] => match parse_integer(count) {
            Some(-1) => usize::MAX,
            Some(count @ 0..) => count as usize,
            _ => return Err(Value::error("count should be greater than or equal to -1")),
        },
        _ => return Err(syntax_error()),
    }))
}
