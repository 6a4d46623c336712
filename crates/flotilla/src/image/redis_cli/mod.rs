//! `redis-cli`: sends one command, or each line of its input, and prints the replies.
//!
//! As in Redis, an error reply leaves the exit code at 0 unless `-e` is given. Many health checks
//! rely on that: they send `PING` without their server's password.

mod format;

use super::split_line;
use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use clap::{ArgAction, Parser};
use flotilla_api::redis::{ReplyReader, Value};
use flotilla_client::encode_command;
use flotilla_console::CommandError;
use flotilla_console::output::{escape_value, print, warn};
use std::ffi::OsString;
use std::io::{BufRead, BufReader, IsTerminal, Read, Write, stdin, stdout};
use std::net::TcpStream;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;

const REPLY_BYTES_MAX: usize = 1 << 30;
/// Their replies continue until the connection ends.
const ENDLESS: [&str; 4] = ["subscribe", "psubscribe", "ssubscribe", "monitor"];

/// Sends a command to a node without TLS, and prints the reply. Without a command, it reads one
/// from each line of its input. For any other option, use the redis-cli of Redis.
#[derive(Debug, Parser)]
#[command(name = "redis-cli", version, no_binary_name = true, disable_help_flag = true)]
#[command(args_override_self = true)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
struct Options {
    #[arg(short = 'h', default_value = "127.0.0.1")]
    host: String,
    #[arg(short = 'p', default_value = "6379")]
    port: u16,
    /// A URL in the place of the other options: redis://USER:PASSWORD@HOST:PORT/DATABASE.
    #[arg(short = 'u')]
    url: Option<String>,
    #[arg(long)]
    user: Option<String>,
    #[arg(short = 'a', long = "pass", env = "REDISCLI_AUTH", hide_env_values = true)]
    #[arg(allow_hyphen_values = true)]
    password: Option<String>,
    #[arg(short = 'n')]
    database: Option<String>,
    /// Use RESP3.
    #[arg(short = '3')]
    uses_resp3: bool,
    /// Read the last argument of the command from the input.
    #[arg(short = 'x', requires = "command")]
    reads_argument: bool,
    /// Exit with 1 after an error reply.
    #[arg(short = 'e')]
    fails_at_error: bool,
    /// Print only the bytes of a reply. That is the default, except on a terminal.
    #[arg(long)]
    raw: bool,
    /// Print types and quotes.
    #[arg(long, overrides_with = "raw")]
    no_raw: bool,
    // No node redirects, and nothing warns.
    #[arg(short = 'c', long = "no-auth-warning", short_alias = '2', hide = true)]
    _without_effect: bool,
    /// Print help.
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    #[arg(trailing_var_arg = true)]
    command: Vec<OsString>,
}

pub(super) fn run(arguments: &[OsString]) -> Result<ExitCode, CommandError> {
    let mut options = Options::try_parse_from(separate_password(arguments))
        .unwrap_or_else(|error| crate::usage::exit(&error));
    if let Some(url) = options.url.take() {
        let invalid = "-u: expected redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], without TLS";
        options.take_url(&url).ok_or_else(|| CommandError::Usage(invalid.to_owned()))?;
    }
    let mut connection = Connection::open(&options)?;
    let has_succeeded = if options.command.is_empty() {
        run_lines(&mut connection, &options)?
    } else {
        let mut words = Vec::from_iter(options.command.iter().cloned().map(OsString::into_vec));
        if options.reads_argument {
            let mut last = Vec::new();
            stdin().read_to_end(&mut last)?;
            words.push(last);
        }
        run_command(&words, &mut connection, &options)?
    };
    Ok(if has_succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Testcontainers sends `-a password` as its first argument.
fn separate_password(arguments: &[OsString]) -> Vec<OsString> {
    let mut arguments = arguments.to_vec();
    let first = arguments.first().and_then(|word| word.to_str()?.strip_prefix("-a "));
    if let Some(password) = first.map(OsString::from) {
        arguments.splice(..1, ["-a".into(), password]);
    }
    arguments
}

impl Options {
    fn take_url(&mut self, url: &str) -> Option<()> {
        let decode = |text| percent_encoding::percent_decode_str(text).decode_utf8().ok();
        let mut rest = url.strip_prefix("redis://").or_else(|| url.strip_prefix("valkey://"))?;
        if let Some((credentials, address)) = rest.rsplit_once('@') {
            let (user, password) = credentials.split_once(':').unwrap_or(("", credentials));
            self.user = Some(decode(user)?.into_owned()).filter(|user| !user.is_empty());
            self.password = Some(decode(password)?.into_owned());
            rest = address;
        }
        let (mut host, database) = rest.split_once('/').unwrap_or((rest, ""));
        if !database.is_empty() {
            self.database = Some(database.to_owned());
        }
        if let Some((name, port)) = host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
            self.port = port.parse().ok()?;
            host = name;
        }
        host.trim_matches(['[', ']']).clone_into(&mut self.host);
        Some(())
    }
}

/// Returns false if an error reply must end the program.
fn run_lines(connection: &mut Connection, options: &Options) -> Result<bool, CommandError> {
    let mut lines = stdin().lock().split(b'\n');
    loop {
        if stdin().is_terminal() {
            print(format!("{}:{}> ", options.host, options.port).as_bytes())?;
        }
        let Some(line) = lines.next().transpose()? else { return Ok(true) };
        let words: Vec<Bytes> = match split_line(&line) {
            Some(words) if words.is_empty() => continue,
            Some(words) if is_one_of(&words[0], &["quit", "exit"]) => return Ok(true),
            Some(words) => words,
            None => {
                print(b"Invalid argument(s)\n")?;
                continue;
            }
        };
        if !run_command(&words, connection, options)? {
            return Ok(false);
        }
    }
}

/// Returns false if an error reply must end the program.
fn run_command(
    words: &[impl AsRef<[u8]>],
    connection: &mut Connection,
    options: &Options,
) -> Result<bool, CommandError> {
    let name = words[0].as_ref();
    let is_terminal = stdout().is_terminal();
    let mut reply = connection.ask(words)?;
    loop {
        let is_error = matches!(reply, Value::Error(_));
        if is_error && options.fails_at_error {
            warn(String::from_utf8_lossy(&format::raw(&reply)).trim_end());
            return Ok(false);
        }
        let is_text = is_one_of(name, &["info"]) || matches!(reply, Value::Verbatim(..));
        let is_raw = options.raw || is_text || !(options.no_raw || is_terminal);
        let mut output = match is_raw {
            true if is_terminal => {
                escape_value(&format::raw(&reply)).replace("\\r\n", "\n").into_bytes()
            }
            true => format::raw(&reply),
            false => format::annotated(&reply).into_bytes(),
        };
        if !(is_text && output.ends_with(b"\n")) {
            output.push(b'\n');
        }
        print(&output)?;
        let is_endless = is_one_of(name, &ENDLESS) && !is_error;
        // An invalidation can come before the reply.
        if !is_endless && !matches!(reply, Value::Push(_)) {
            return Ok(true);
        }
        reply = connection.read()?;
    }
}

fn is_one_of(word: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
}

struct Connection {
    socket: BufReader<TcpStream>,
    reader: ReplyReader,
}

impl Connection {
    fn open(options: &Options) -> anyhow::Result<Connection> {
        let Options { host, port, .. } = options;
        let socket = TcpStream::connect((&**host, *port))
            .with_context(|| format!("cannot connect to {host}:{port}"))?;
        let reader = ReplyReader::new(REPLY_BYTES_MAX);
        let mut connection = Connection { socket: BufReader::new(socket), reader };
        if let Some(password) = options.password.as_deref().filter(|text| !text.is_empty()) {
            let words = ["AUTH"].into_iter().chain(options.user.as_deref()).chain([password]);
            // The server may need no password. Otherwise the command fails too.
            if let Value::Error(error) = connection.ask(&Vec::from_iter(words))? {
                warn(format!("AUTH failed: {error}"));
            }
        }
        if options.uses_resp3 {
            connection.prepare(&["HELLO", "3"])?;
        }
        if let Some(database) = options.database.as_deref().filter(|number| *number != "0") {
            connection.prepare(&["SELECT", database])?;
        }
        Ok(connection)
    }

    fn prepare(&mut self, words: &[&str]) -> anyhow::Result<()> {
        match self.ask(words)? {
            Value::Error(error) => Err(anyhow!("{} failed: {error}", words.join(" "))),
            _ => Ok(()),
        }
    }

    fn ask(&mut self, words: &[impl AsRef<[u8]>]) -> anyhow::Result<Value> {
        self.socket.get_mut().write_all(&encode_command(words)).context("cannot send")?;
        self.read()
    }

    fn read(&mut self) -> anyhow::Result<Value> {
        loop {
            let received = self.socket.fill_buf().context("cannot read the reply")?;
            if received.is_empty() {
                bail!("the server closed the connection");
            }
            let mut rest = received;
            let reply = self.reader.next(&mut rest)?;
            let taken = received.len() - rest.len();
            self.socket.consume(taken);
            if let Some(reply) = reply {
                return Ok(reply);
            }
        }
    }
}
