//! The commands of indexes. `flotilla-search` parses their definitions and queries.

use crate::arguments::{Arguments, ParseResult, is, syntax_error};
use crate::table::{NONE, commands};
use crate::{IndexAction, Parsed, SearchCommand};
use flotilla_api::redis::Value;

commands! {
    "search" {
        "ft.create", -5, NONE, [WRITE, NO_MULTI, NO_SCRIPT],
            "index [ON HASH|JSON] [PREFIX count prefix...] [option...] SCHEMA field type...",
            "Defines an index",
            Parse(|a| on_index(a, IndexAction::Create(a.words[1..].to_vec())));
        "ft.alter", -6, NONE, [WRITE, NO_MULTI, NO_SCRIPT], "index SCHEMA ADD field type...",
            "Adds fields to an index, which is built again", Parse(alter);
        "ft.aliasadd", 3, NONE, [WRITE, NO_MULTI, NO_SCRIPT], "alias index",
            "Gives an index another name",
            Parse(|a| on_index(a, IndexAction::AddAlias(a.words[1].clone())));
        "ft.aliasupdate", 3, NONE, [WRITE, NO_MULTI, NO_SCRIPT], "alias index",
            "Adds an alias, or moves it to this index at one moment",
            Parse(|a| on_index(a, IndexAction::UpdateAlias(a.words[1].clone())));
        "ft.aliasdel", 2, NONE, [WRITE, NO_MULTI, NO_SCRIPT], "alias", "Deletes an alias",
            Parse(|a| on_index(a, IndexAction::DeleteAlias));
        "ft.aliaslist", 2, NONE, [READ_ONLY, NO_MULTI, NO_SCRIPT, VERBOSE], "index",
            "Returns the aliases of an index", Parse(|a| on_index(a, IndexAction::ListAliases));
        "ft.search", -3, NONE, [READ_ONLY, NO_MULTI, NO_SCRIPT, VERBOSE], "index query [option...]",
            "Returns the hashes or documents that matched at one moment",
            Parse(|a| on_index(a, IndexAction::Search(a.words[1..].to_vec())));
        "ft.aggregate", -3, NONE, [READ_ONLY, NO_MULTI, NO_SCRIPT, VERBOSE],
            "index query [LOAD|APPLY|FILTER|GROUPBY|SORTBY|LIMIT ...] [option...]",
            "Groups, computes and sorts the matches of one moment",
            Parse(|a| on_index(a, IndexAction::Aggregate(a.words[1..].to_vec())));
        "ft.hybrid", -7, NONE, [READ_ONLY, NO_MULTI, NO_SCRIPT, VERBOSE],
            "index SEARCH query VSIM field vector [option...]",
            "Fuses a ranking by text with one by vectors",
            Parse(|a| on_index(a, IndexAction::Hybrid(a.words[1..].to_vec())));
        "ft.cursor", -4, NONE, [READ_ONLY, NO_MULTI, NO_SCRIPT, VERBOSE],
            "READ|DEL index cursor [COUNT count]",
            "Returns the next rows of an aggregation, or ends it", Parse(cursor);
        "ft.tagvals", 3, NONE, [READ_ONLY, NO_MULTI, NO_SCRIPT, VERBOSE], "index field",
            "Returns the tags that the keys have in a field",
            Parse(|a| on_index(a, IndexAction::TagValues(a.words[1].clone())));
        "ft.info", 2, NONE, [READ_ONLY, NO_MULTI, NO_SCRIPT, VERBOSE], "index",
            "Describes an index, and counts its documents",
            Parse(|a| on_index(a, IndexAction::Info));
        "ft._list", 1, NONE, [READ_ONLY, NO_MULTI, NO_SCRIPT, VERBOSE], "",
            "Returns the names of the database's indexes",
            Parse(|_| Ok(Parsed::Search(Box::new(SearchCommand::List))));
        "ft.dropindex", -2, NONE, [WRITE, NO_MULTI, NO_SCRIPT], "index [DD]",
            "Drops an index; with DD, also deletes its documents", Parse(drop_index);
    }
}

fn on_index(arguments: &Arguments, action: IndexAction) -> ParseResult {
    let name = arguments.words[0].clone();
    Ok(Parsed::Search(Box::new(SearchCommand::OnIndex { name, action })))
}

fn alter(arguments: &Arguments) -> ParseResult {
    match &arguments.words[1..] {
        [schema, add, fields @ ..] if is(schema, "schema") && is(add, "add") => {
            on_index(arguments, IndexAction::Alter(fields.to_vec()))
        }
        [option, ..] if is(option, "skipinitialscan") => Err(Value::error(
            "SKIPINITIALSCAN of FT.ALTER is not supported: an index always covers all its keys",
        )),
        _ => Err(Value::error("expected SCHEMA ADD after the name of the index")),
    }
}

fn cursor(arguments: &Arguments) -> ParseResult {
    let [verb, name, id, rest @ ..] = arguments.words else { return Err(syntax_error()) };
    let id = str::from_utf8(id).ok().and_then(|id| id.parse().ok());
    let id = id.ok_or_else(|| Value::error("Bad cursor ID"))?;
    let action = match rest {
        _ if is(verb, "read") => IndexAction::ReadCursor(id, rest.to_vec()),
        [] if is(verb, "del") => IndexAction::DeleteCursor(id),
        _ if is(verb, "gc") => {
            return Err(Value::error(
                "FT.CURSOR GC is not supported: idle cursors end by themselves",
            ));
        }
        _ => return Err(syntax_error()),
    };
    Ok(Parsed::Search(Box::new(SearchCommand::OnIndex { name: name.clone(), action })))
}

fn drop_index(arguments: &Arguments) -> ParseResult {
    match &arguments.words[1..] {
        [] => on_index(arguments, IndexAction::Drop),
        // Some versions of redis-py send an empty word instead of none.
        [word] if word.is_empty() => on_index(arguments, IndexAction::Drop),
        [word] if is(word, "dd") => on_index(arguments, IndexAction::DropWithDocuments),
        _ => Err(syntax_error()),
    }
}
