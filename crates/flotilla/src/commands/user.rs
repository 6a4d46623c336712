//! `flotilla user`: the users of a cluster, and their rights.

use super::{CommandError, Target, print_json, print_line};
use anyhow::Context;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, Subcommand};
use flotilla_api::http::{encode_segment, parse_database};
use flotilla_api::printable;
use flotilla_client::{Method, Request, key_files};
use flotilla_console::output::warn;
use flotilla_types::Space;
use indicatif::HumanDuration;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

#[derive(Args, Debug)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Create a user and print its token, which is shown only once.
    #[command(after_help = "Examples:
  flotilla user create shop --read shop/ --write shop/
  flotilla user create prometheus    # may only see metrics and the status of the cluster")]
    Create {
        name: String,
        #[command(flatten)]
        rights: RightsArgs,

        /// Client certificate of the user, instead of a token.
        #[arg(long, value_name = "FILE")]
        cert: Option<PathBuf>,
        #[command(flatten)]
        target: Target,
    },
    /// Replace all rights of a user. It keeps its token.
    #[command(after_help = "Example: flotilla user update shop --db 1 --read '' --write ''")]
    #[command(group = clap::ArgGroup::new("any").required(true).multiple(true)
        .args(["read", "write", "admin", "db", "none"]))]
    Update {
        name: String,
        #[command(flatten)]
        rights: RightsArgs,
        /// Allow only metrics and the status of the cluster.
        #[arg(long, conflicts_with_all = ["read", "write", "admin", "db", "beyond_quota"])]
        none: bool,
        /// End the limit to some databases. A user that has one needs either this or --db.
        #[arg(long, conflicts_with = "db")]
        all_databases: bool,
        #[command(flatten)]
        target: Target,
    },
    /// List the users and their rights.
    List {
        /// Print the JSON of the HTTP API.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Print a new token. The old one works for 24 more hours.
    Rotate {
        name: String,
        /// Stop the old token now.
        #[arg(long)]
        now: bool,
        /// New client certificate of the user, instead of a token.
        #[arg(long, value_name = "FILE")]
        cert: Option<PathBuf>,
        #[command(flatten)]
        target: Target,
    },
    /// Delete a user. Its token stops working.
    Delete {
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Args, Debug)]
struct RightsArgs {
    /// Prefix of the keys that the user may read. '' means all keys.
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Prefix of the keys that the user may write. This does not include reading them.
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
    /// Allow everything.
    #[arg(long)]
    admin: bool,
    /// A database to which these rights are limited, from 0 to 15 [default: all].
    #[arg(long, value_name = "NUMBER", value_parser = parse_database, value_delimiter = ',')]
    #[arg(conflicts_with = "admin")]
    db: Vec<Space>,
    /// For the workers of a queue: allow exceeding a quota by 25% or 16MiB, whichever is more.
    #[arg(long)]
    beyond_quota: bool,
}

impl RightsArgs {
    fn into_json(self) -> Value {
        let RightsArgs { read, write, admin, db, beyond_quota } = self;
        if read.iter().chain(&write).any(|prefix| prefix.ends_with('*')) {
            warn(
                "* is not a wildcard: a prefix covers all keys that start with it, and '' \
                         covers all keys",
            );
        }
        let mut rights =
            json!({"admin": admin, "read": read, "write": write, "beyond_quota": beyond_quota});
        if !db.is_empty() {
            rights["databases"] = db.into_iter().map(Space::number).collect();
        }
        rights
    }
}

impl UserArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        match self.command {
            UserCommand::Create { name, rights, cert, target } => {
                let mut user = rights.into_json();
                user["name"] = name.into();
                user["certificate"] = read_certificate(cert)?.into();
                print_token(
                    &target,
                    Request::new(Method::POST, "/v1/users").body(user.to_string()),
                )
                .await?;
            }
            UserCommand::Update { name, rights, all_databases, target, .. } => {
                let path = format!("/v1/users/{}/rights", encode_segment(name.as_bytes()));
                let mut user = rights.into_json();
                let mut body = user.clone();
                if all_databases {
                    body["databases"] = Space::databases().map(Space::number).collect();
                }
                target
                    .send_with_retries(&Request::new(Method::POST, path).body(body.to_string()))
                    .await?;
                user["name"] = name.into();
                list(&vec![user])?;
            }
            UserCommand::List { json, target } => {
                let body = target.client().get("/v1/users").await?;
                match json {
                    true => print_json(&body)?,
                    false => list(&serde_json::from_slice(&body).context("invalid response")?)?,
                }
            }
            UserCommand::Rotate { name, now, cert, target } => {
                let path =
                    format!("/v1/users/{}/rotate?now={now}", encode_segment(name.as_bytes()));
                print_token(
                    &target,
                    Request::new(Method::POST, path)
                        .body(json!({"certificate": read_certificate(cert)?}).to_string()),
                )
                .await?;
            }
            UserCommand::Delete { name, target } => {
                target
                    .send(&Request::new(
                        Method::DELETE,
                        format!("/v1/users/{}", encode_segment(name.as_bytes())),
                    ))
                    .await?;
                print_line("deleted")?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The first certificate in PEM. A private key in the same file does not leave this machine.
fn read_certificate(path: Option<PathBuf>) -> anyhow::Result<Option<String>> {
    let Some(path) = path else { return Ok(None) };
    let certificates = key_files::read("--cert", &path)
        .and_then(|file| key_files::certificates(&file))
        .map_err(anyhow::Error::msg)
        .with_context(|| format!("cannot use {}", printable::message(&path.to_string_lossy())))?;
    let base64 = BASE64_STANDARD.encode(&certificates[0]);
    Ok(Some(format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")))
}

async fn print_token(target: &Target, request: Request) -> Result<(), CommandError> {
    let response: Value =
        serde_json::from_slice(&target.send(&request).await?.body).context("invalid response")?;
    match &response["token"] {
        Value::Null => print_line("certificate registered: nodes accept it within a second"),
        token => print_line(token.as_str().context("the response has no token")?),
    }
}

fn list(users: &Vec<Value>) -> Result<(), CommandError> {
    if users.is_empty() {
        return print_line("no users: create one with `flotilla user create`");
    }
    for user in users {
        let prefixes = |right: &str| -> Vec<String> {
            let texts = user[right].as_array().into_iter().flatten().filter_map(Value::as_str);
            texts
                .map(|prefix| {
                    if prefix.is_empty() {
                        format!("{right} all keys")
                    } else {
                        format!("{right} {}", printable::escape(prefix.as_bytes()))
                    }
                })
                .collect()
        };
        let rights = match user["admin"] == true {
            true => vec!["admin".to_owned()],
            false => [prefixes("read"), prefixes("write")].concat(),
        };
        let rights =
            if rights.is_empty() { "status and metrics".to_owned() } else { rights.join(", ") };
        let login = if user["has_certificate"] == true { " (client certificate)" } else { "" };
        let name = printable::escape_controls(user["name"].as_str().unwrap_or_default());
        let numbers = user["databases"].as_array().into_iter().flatten().filter_map(Value::as_u64);
        let scope = match Vec::from_iter(numbers.map(|number| number.to_string())).as_slice() {
            [] => String::new(),
            [only] => format!("; only in database {only}"),
            all => format!("; only in databases {}", all.join(", ")),
        };
        let old_token = user["old_token_ends_ms"].as_u64().map_or_else(String::new, |end| {
            let left =
                Duration::from_millis(end).saturating_sub(UNIX_EPOCH.elapsed().unwrap_or_default());
            format!("; earlier tokens work for up to {}", HumanDuration(left))
        });
        let role = if user["beyond_quota"] == true { "; beyond quota" } else { "" };
        print_line(&format!("{name}{login}: {rights}{scope}{role}{old_token}"))?;
    }
    Ok(())
}
