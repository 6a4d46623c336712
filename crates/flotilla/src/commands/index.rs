//! `flotilla index`: creates, lists, alters and drops the indexes for searches, and their aliases.

use super::cluster::indexes::{INCOMPLETE, figures, halts};
use super::cluster::table::{header, short_cell, table};
use anyhow::Context;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use flotilla_api::http::{Word, encode_segment};
use flotilla_client::{Method, Request};
use flotilla_console::output::{print_json, print_line, print_text, warn};
use flotilla_console::{CommandError, Database, Target};
use flotilla_protocol::status::IndexStatus;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::fs::File;
use std::io::{Read, stdin};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Above the limit of the server, which reports that limit.
const FILE_BYTES_MAX: u64 = 128 << 10;
/// `index list` names a rejected key of at most this many indexes.
const EXAMPLES_MAX: usize = 5;

#[derive(Args, Debug)]
pub(crate) struct IndexArgs {
    #[command(subcommand)]
    command: IndexCommand,
}

#[derive(Debug, Subcommand)]
enum IndexCommand {
    /// Create an index. It succeeds if the index exists with the same definition.
    #[command(after_help = "The types are tag, numeric, text, geo and vector.
The options are path, separator, case_sensitive, weight, stem, dimensions,
metric, precision, index_missing and index_empty.

Examples:
  flotilla index create bikes --prefix bike: about=text kind=tag price=numeric
  flotilla index create notes --prefix note: 'city=tag,path=$.address.city' \\
    look=vector,dimensions=384,metric=l2
  flotilla index create users --file users.json")]
    Create(CreateArgs),
    /// List the indexes of a database, with their sizes and progress.
    List(ListArgs),
    /// Add fields to an index, for good. It is built again, and its searches are slow until then.
    Alter(AlterArgs),
    /// Drop an index and its aliases. Its keys stay.
    Drop(IndexTarget),
    /// Give an index another name, or move that name to it from another index.
    #[command(after_help = "Example:
  flotilla index alias shop bikes    # let the application search `shop`
  flotilla index create bikes-2 --prefix bike: --language german about=text
  flotilla index list    # until its backfill is complete
  flotilla index alias shop bikes-2")]
    Alias(AliasArgs),
    /// Delete an alias. Its index stays.
    Unalias(UnaliasArgs),
}

/// The index of a command.
#[derive(Args, Debug)]
pub(super) struct IndexTarget {
    /// The name of the index.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    index: String,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    pub(super) target: Target,
}

#[derive(Args, Debug)]
struct CreateArgs {
    #[command(flatten)]
    index: IndexTarget,
    /// The fields, each as NAME=TYPE or NAME=TYPE,OPTION=VALUE,...
    #[arg(value_name = "FIELD", value_parser = parse_field, required_unless_present = "file")]
    fields: Vec<Field>,
    /// Cover the keys with this prefix. It can be repeated; '' covers all keys.
    #[arg(long, required_unless_present = "file")]
    prefix: Vec<String>,
    /// Cover hashes instead of JSON documents.
    #[arg(long)]
    hashes: bool,
    /// The language of the texts, such as german or chinese [default: english].
    #[arg(long, value_name = "NAME")]
    language: Option<String>,
    /// The member or field in which a key names its own language.
    #[arg(long, value_name = "NAME")]
    language_field: Option<String>,
    /// Read the definition as JSON from a file, or with - from standard input.
    #[arg(long, conflicts_with_all = ["fields", "prefix", "hashes", "language", "language_field"])]
    file: Option<PathBuf>,
}

#[derive(Args, Debug)]
struct AlterArgs {
    #[command(flatten)]
    index: IndexTarget,
    /// The new fields, as for `flotilla index create`.
    #[arg(value_name = "FIELD", value_parser = parse_field, required = true)]
    fields: Vec<Field>,
}

#[derive(Args, Debug)]
struct AliasArgs {
    /// The name for searches.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    alias: String,
    #[command(flatten)]
    index: IndexTarget,
}

#[derive(Args, Debug)]
struct UnaliasArgs {
    /// The name of the alias.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    alias: String,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    target: Target,
}

#[derive(Args, Debug)]
struct ListArgs {
    /// Print the definitions and figures as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Debug)]
struct Field {
    name: String,
    options: Map<String, Value>,
}

#[derive(Deserialize, Serialize)]
struct List {
    indexes: Vec<Listed>,
}

#[derive(Deserialize, Serialize)]
struct Listed {
    name: String,
    definition: Value,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    aliases: Vec<Word>,
    /// From the status of the cluster, which has a new index only after a moment.
    status: Option<IndexStatus>,
}

impl IndexArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        match self.command {
            IndexCommand::Create(args) => args.run().await?,
            IndexCommand::List(args) => args.run().await?,
            IndexCommand::Alter(AlterArgs { index, fields }) => {
                let body = json!({"fields": object_of(&fields)?}).to_string();
                index.target.send(&index.request(Method::POST, "/fields").body(body)).await?;
                print_line(&format!(
                    "added the fields; the index {} is being rebuilt",
                    index.index
                ))?;
                index.get("").await.and_then(|details| name_rejected_key(&details));
            }
            IndexCommand::Alias(AliasArgs { alias, index }) => {
                let request = alias_request(Method::PUT, &alias, &index.database);
                let body = json!({"index": index.index}).to_string();
                index.target.send_with_retries(&request.body(body)).await?;
                print_line(&format!("{alias} now stands for the index {}", index.index))?;
            }
            IndexCommand::Unalias(UnaliasArgs { alias, database, target }) => {
                target.send(&alias_request(Method::DELETE, &alias, &database)).await?;
                print_line(&format!("deleted the alias {alias}"))?;
            }
            IndexCommand::Drop(index) => {
                index.target.send(&index.request(Method::DELETE, "")).await?;
                print_line(&format!("dropped the index {}", index.index))?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl IndexTarget {
    /// `rest` follows the path of the index.
    pub(super) fn request(&self, method: Method, rest: &str) -> Request {
        let path = format!("/v1/indexes/{}{rest}", encode_segment(self.index.as_bytes()));
        Request::new(method, path).in_database(self.database.space())
    }

    /// For hints, so a failure is ignored.
    pub(super) async fn get(&self, rest: &str) -> Option<Value> {
        get_json(&self.target, &self.request(Method::GET, rest)).await
    }
}

fn alias_request(method: Method, alias: &str, database: &Database) -> Request {
    let path = format!("/v1/aliases/{}", encode_segment(alias.as_bytes()));
    Request::new(method, path).in_database(database.space())
}

impl CreateArgs {
    async fn run(self) -> Result<(), CommandError> {
        let definition = match &self.file {
            Some(file) => read(file).with_context(|| format!("cannot read {}", file.display()))?,
            None => self.definition()?.to_string().into_bytes(),
        };
        if let Some(prefix) = self.prefix.iter().find(|prefix| prefix.ends_with('*')) {
            warn(format!("a prefix is no pattern: {prefix:?} covers only keys with that star"));
        }
        let request = self.index.request(Method::PUT, "").body(definition);
        let name = &self.index.index;
        match self.index.target.send_with_retries(&request).await?.status {
            201 => print_line(&format!("created the index {name}")),
            _ => print_line(&format!("the index {name} exists with this definition")),
        }
    }

    fn definition(&self) -> Result<Value, CommandError> {
        let key_type = if self.hashes { "hash" } else { "json" };
        let fields = object_of(&self.fields)?;
        let mut definition = json!({"type": key_type, "prefixes": self.prefix, "fields": fields});
        for (name, value) in
            [("language", &self.language), ("language_field", &self.language_field)]
        {
            if let Some(value) = value {
                definition[name] = value.as_str().into();
            }
        }
        Ok(definition)
    }
}

fn object_of(fields: &[Field]) -> Result<Map<String, Value>, CommandError> {
    let mut object = Map::new();
    for Field { name, options } in fields {
        if object.insert(name.clone(), options.clone().into()).is_some() {
            return Err(CommandError::Usage(format!("repeated field {name:?}: give it once")));
        }
    }
    Ok(object)
}

fn read(file: &Path) -> std::io::Result<Vec<u8>> {
    let input: Box<dyn Read> =
        if file == Path::new("-") { Box::new(stdin()) } else { Box::new(File::open(file)?) };
    let mut bytes = Vec::new();
    input.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The server checks the type and the options.
fn parse_field(text: &str) -> Result<Field, String> {
    let (name, rest) = text.split_once('=').ok_or("expected NAME=TYPE, such as price=numeric")?;
    let mut parts = rest.split(',');
    let mut options = Map::from_iter([("type".to_owned(), parts.next().into())]);
    for part in parts {
        let (option, value) = part
            .split_once('=')
            .ok_or("expected OPTION=VALUE after a comma; a value with a comma needs --file")?;
        let value = match option {
            "path" | "separator" => value.into(),
            _ => value.parse().unwrap_or_else(|_| Value::from(value)),
        };
        options.insert(option.to_owned(), value);
    }
    Ok(Field { name: name.to_owned(), options })
}

impl ListArgs {
    async fn run(self) -> Result<(), CommandError> {
        let database = self.database.space();
        let request = Request::new(Method::GET, "/v1/indexes").in_database(database);
        let response = self.target.send_with_retries(&request).await?;
        let mut list: List = serde_json::from_slice(&response.body).context("invalid response")?;
        let mut reported = self.target.cluster_status().await?.indexes;
        reported.retain(|status| status.db == database.number());
        for index in &mut list.indexes {
            index.status = reported.iter().find(|status| status.name == index.name).cloned();
        }
        if self.json {
            return print_json(&serde_json::to_vec(&list)?);
        }
        if !list.indexes.iter().all(|index| index.status.as_ref().is_some_and(|own| own.counted)) {
            warn(INCOMPLETE);
        }
        let names =
            ["INDEX", "TYPE", "PREFIXES", "DOCUMENTS", "REJECTED", "SIZE", "LAG", "BACKFILL"];
        let mut rows = vec![header(names)];
        rows.extend(list.indexes.iter().map(Listed::row));
        if list.indexes.iter().any(|index| !index.aliases.is_empty()) {
            rows[0].push("ALIASES".to_owned());
            for (row, Listed { aliases, .. }) in rows[1..].iter_mut().zip(&list.indexes) {
                let names = aliases.iter().map(|alias| IndexStatus::name_of(&alias.0));
                row.push(short_cell(&Vec::from_iter(names).join(" ")));
            }
        }
        print_text(&table(&rows))?;
        for (halt, advice) in halts(&reported) {
            warn(format!("{halt}: {advice}"));
        }
        let rejects = |index: &&Listed| index.status.as_ref().is_some_and(|own| own.rejected > 0);
        for Listed { name, .. } in list.indexes.iter().filter(rejects).take(EXAMPLES_MAX) {
            let path = format!("/v1/indexes/{}", encode_segment(name.as_bytes()));
            let request = Request::new(Method::GET, path).in_database(database);
            if let Some(index) = get_json(&self.target, &request).await {
                name_rejected_key(&index);
            }
        }
        Ok(())
    }
}

async fn get_json(target: &Target, request: &Request) -> Option<Value> {
    serde_json::from_slice(&target.send(request).await.ok()?.body).ok()
}

/// Warns if the details of an index have a rejected key.
pub(super) fn name_rejected_key(index: &Value) -> Option<()> {
    let (name, example) = (index["name"].as_str()?, &index["rejected_example"]);
    let (key, cause) = (example["key"].as_str()?, example["cause"].as_str()?);
    let others = match index["rejected"].as_u64()? {
        ..=1 => String::new(),
        count => format!("{count} keys, such as "),
    };
    warn(format!("the index {name:?} rejects {others}{key:?}: {}", cause.escape_debug()));
    Some(())
}

impl Listed {
    fn row(&self) -> Vec<String> {
        let prefixes = self.definition["prefixes"].as_array().into_iter().flatten();
        let prefixes = prefixes.filter_map(Value::as_str);
        let prefixes = Vec::from_iter(prefixes.map(|one| if one.is_empty() { "''" } else { one }));
        let key_type = self.definition["type"].as_str().unwrap_or_default();
        let mut row = vec![self.name.clone(), key_type.to_owned(), short_cell(&prefixes.join(" "))];
        row.extend(self.status.as_ref().map_or_else(|| ["-"; 5].map(str::to_owned), figures));
        row
    }
}
