//! The subcommands of `ACL` (docs/operations/redis-users.md).

use super::OperatorCommand;
use crate::acl::category::{CATEGORIES, is_category};
use crate::acl::{DEFAULT_USER, UserRules};
use crate::arguments::{Arguments, NAMES_MAX, ParseResult, shown, syntax_error, wrong_arity};
use crate::{Command, Parsed};
use flotilla_api::redis::Value;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AclCommand {
    Set(UserRules),
    Get(String),
    Delete(Vec<String>),
    List,
    Names,
    Save,
}

pub(super) fn call(call: AclCommand) -> ParseResult {
    super::call(OperatorCommand::Acl(Box::new(call)))
}

pub(super) fn set(Arguments { words, .. }: &Arguments) -> ParseResult {
    call(AclCommand::Set(UserRules::parse(&words[0], &words[1..]).map_err(Value::error)?))
}

pub(super) fn get(Arguments { words, .. }: &Arguments) -> ParseResult {
    call(AclCommand::Get(shown(&words[0]).to_string()))
}

pub(super) fn delete(Arguments { words, .. }: &Arguments) -> ParseResult {
    if words.len() > NAMES_MAX {
        return Err(syntax_error());
    }
    if words.iter().any(|name| name == DEFAULT_USER) {
        return Err(Value::error("The 'default' user cannot be removed"));
    }
    call(AclCommand::Delete(words.iter().map(|name| shown(name).to_string()).collect()))
}

pub(super) fn categories(arguments: &Arguments) -> ParseResult {
    let names = match arguments.words {
        [] => CATEGORIES.split(' ').map(Value::bulk).collect(),
        [word] => {
            let category = shown(word).to_lowercase();
            if !is_category(&category) {
                return Err(Value::error(format_args!("Unknown category '{}'", shown(word))));
            }
            let commands = Command::all().filter(|command| command.has_category(&category));
            commands.map(|command| Value::bulk(command.name)).collect()
        }
        _ => return Err(wrong_arity(arguments.name)),
    };
    Ok(Parsed::Reply(Value::Array(names)))
}
