//! `flotilla user`: the users of a cluster, and their rights.

mod credentials;

use super::{CommandError, Target, print_json, print_line};
use anyhow::Context;
use clap::{Args, Subcommand};
use credentials::{CertificateArgs, read_password, read_text};
use flotilla_api::http::{encode_segment, parse_database};
use flotilla_api::printable;
use flotilla_client::{Method, Request};
use flotilla_console::output::warn;
use flotilla_types::Space;
use indicatif::HumanDuration;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

const REGISTERED: &str = "certificate registered: nodes accept it within a second";
/// The node needs a slow hash for each password.
const IMPORT_TIME: Duration = Duration::from_mins(10);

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
  flotilla user create worker --read '' --write '' --commands '+@all -@dangerous' --password
  flotilla user create prometheus    # may only see metrics and the status of the cluster")]
    Create {
        name: String,
        #[command(flatten)]
        rights: RightsArgs,
        /// Read a password from a prompt or standard input, instead of making a token.
        #[arg(long)]
        password: bool,
        /// The same, from a file.
        #[arg(long, value_name = "FILE", conflicts_with = "password")]
        password_file: Option<PathBuf>,
        #[command(flatten)]
        certificate: CertificateArgs,
        #[command(flatten)]
        target: Target,
    },
    /// Replace the rights of a user. It keeps its token, and its commands and channels unless you
    /// name others.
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
        #[command(flatten)]
        certificate: CertificateArgs,
        #[command(flatten)]
        target: Target,
    },
    /// Replace the passwords of a user by one from a prompt or standard input.
    #[command(after_help = "Examples:
  flotilla user password shop --add --password-file new.txt
  flotilla user password shop --remove --password-file old.txt")]
    #[command(group = clap::ArgGroup::new("action").args(["add", "remove", "none"]))]
    Password {
        name: String,
        /// Read the password from this file.
        #[arg(long, value_name = "FILE", conflicts_with = "none")]
        password_file: Option<PathBuf>,
        /// Keep the other passwords.
        #[arg(long)]
        add: bool,
        /// Remove this password, and keep the others.
        #[arg(long)]
        remove: bool,
        /// Remove all passwords.
        #[arg(long)]
        none: bool,
        /// Also log out the connections that used a removed password or a replaced token.
        /// Otherwise, they work for 24 more hours.
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Create all users of an ACL file of Redis, or none.
    #[command(after_help = "Example: redis-cli -h old-redis ACL LIST | flotilla user import -")]
    Import {
        /// The file, or - for standard input.
        file: PathBuf,
        /// Give existing users the passwords and the rules of the file, and end their tokens.
        #[arg(long)]
        replace: bool,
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
    /// The Redis commands that the user may run, such as '+@all -flushall' [default: all].
    #[arg(long, value_name = "RULES", allow_hyphen_values = true, conflicts_with = "admin")]
    commands: Option<String>,
    /// Prefix of the channels that the user may use [default: channels have the rights of keys].
    #[arg(long, value_name = "PREFIX", conflicts_with = "admin")]
    channel: Vec<String>,
}

impl RightsArgs {
    fn into_json(self) -> Value {
        let RightsArgs { read, write, admin, db, beyond_quota, commands, channel } = self;
        if read.iter().chain(&write).chain(&channel).any(|prefix| prefix.ends_with('*')) {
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
        if let Some(commands) = commands {
            rights["commands"] = commands.into();
        }
        if !channel.is_empty() {
            rights["channels"] = channel.into();
        }
        rights
    }
}

impl UserArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        match self.command {
            UserCommand::Create { name, rights, password, password_file, certificate, target } => {
                let mut user = rights.into_json();
                user["name"] = name.into();
                certificate.add_to(&mut user)?;
                let has_password = password || password_file.is_some();
                if has_password {
                    user["password"] = read_password(password_file.as_deref())?.into();
                }
                let request = Request::new(Method::POST, "/v1/users").body(user.to_string());
                print_token(&target, request, if has_password { "created" } else { REGISTERED })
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
            UserCommand::Rotate { name, now, certificate, target } => {
                let path =
                    format!("/v1/users/{}/rotate?now={now}", encode_segment(name.as_bytes()));
                let mut body = json!({});
                certificate.add_to(&mut body)?;
                let request = Request::new(Method::POST, path).body(body.to_string());
                print_token(&target, request, REGISTERED).await?;
            }
            UserCommand::Password { name, password_file, add, remove, none, now, target } => {
                let path =
                    format!("/v1/users/{}/passwords?now={now}", encode_segment(name.as_bytes()));
                let passwords =
                    if none { Vec::new() } else { vec![read_password(password_file.as_deref())?] };
                let (action, done) = match (add, remove, none) {
                    (true, _, _) => ("add", "password added"),
                    (_, true, _) => ("remove", "password removed"),
                    (_, _, true) => ("set", "passwords removed"),
                    _ => ("set", "password set"),
                };
                let body = json!({action: passwords}).to_string();
                target.send(&Request::new(Method::POST, path).body(body)).await?;
                print_line(done)?;
            }
            UserCommand::Import { file, replace, target } => {
                import(&file, replace, &target).await?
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

async fn import(file: &Path, replace: bool, target: &Target) -> Result<(), CommandError> {
    let path = format!("/v1/acl?replace={replace}");
    let request = Request::new(Method::POST, path).body(read_text("FILE", file)?);
    let client = target.client().with_timeout(target.timeout.max(IMPORT_TIME));
    let body = client.send(&request.endless()).await?.into_success()?.body;
    let response: Value = serde_json::from_slice(&body).context("invalid response")?;
    for warning in texts(&response["warnings"]) {
        warn(printable::message(warning));
    }
    let names = Vec::from_iter(texts(&response["users"])).join(", ");
    print_line(&format!("imported {}", printable::escape_controls(&names)))
}

fn texts(array: &Value) -> impl Iterator<Item = &str> {
    array.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Prints `otherwise` if the user gets no token.
async fn print_token(
    target: &Target,
    request: Request,
    otherwise: &str,
) -> Result<(), CommandError> {
    let response: Value =
        serde_json::from_slice(&target.send(&request).await?.body).context("invalid response")?;
    match &response["token"] {
        Value::Null => print_line(otherwise),
        token => print_line(token.as_str().context("the response has no token")?),
    }
}

fn list(users: &Vec<Value>) -> Result<(), CommandError> {
    if users.is_empty() {
        return print_line("no users: create one with `flotilla user create`");
    }
    for user in users {
        let prefixes = |right: &str| -> Vec<String> {
            texts(&user[right])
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
        let login = describe_login(user);
        let rules = describe_rules(user);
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
        print_line(&format!("{name}{login}: {rights}{scope}{rules}{role}{old_token}"))?;
    }
    Ok(())
}

/// Empty for a user who has only a token.
fn describe_login(user: &Value) -> String {
    let certificate = match user["certificate_name"].as_str() {
        Some(name) => Some(format!("client certificate for {}", printable::escape_controls(name))),
        None => (user["has_certificate"] == true).then(|| "client certificate".to_owned()),
    };
    let passwords = user["passwords"].as_u64().map(|count| match count {
        0 => "no password".to_owned(),
        1 => "password".to_owned(),
        _ => format!("{count} passwords"),
    });
    let off = (user["disabled"] == true).then(|| "off".to_owned());
    let parts = Vec::from_iter([off, certificate, passwords].into_iter().flatten());
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(", ")) }
}

fn describe_rules(user: &Value) -> String {
    let channels = match Vec::from_iter(texts(&user["channels"]))[..] {
        _ if user["channels"].is_null() => String::new(),
        [] => "; no channels".to_owned(),
        [""] => "; all channels".to_owned(),
        ref all => format!("; channels {}", all.join(", ")),
    };
    let commands = user["commands"].as_str().map(|rules| format!("; commands {rules}"));
    printable::escape_controls(&(channels + &commands.unwrap_or_default()))
}
