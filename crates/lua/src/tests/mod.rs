//! Tests of whole scripts.

mod hashes;
mod isolation;
mod limits;
mod replies;

use crate::{Failure, Host, Script, Stopped, WithoutCommands};
use flotilla_api::redis::{Protocol, Value};

const BYTES_MAX: usize = 4 << 20;
const UNITS_MAX: usize = 500_000;

fn host() -> impl Host {
    let mut used = 0;
    WithoutCommands(move |units| {
        assert!(used <= UNITS_MAX, "the script continues after it was stopped");
        used += units;
        if used > UNITS_MAX { Err(Stopped) } else { Ok(()) }
    })
}

fn compile(text: &str) -> Result<Script, Failure> {
    Script::compile(text.as_bytes(), BYTES_MAX, &mut host())
}

fn run(text: &str) -> Result<Value, Failure> {
    compile(text)?.run(&mut host(), &[], &[])
}

/// The reply in RESP3, on one line.
fn reply(text: &str) -> String {
    let value = match run(text) {
        Ok(value) | Err(Failure::Invalid(value)) => value,
        Err(failure) => panic!("{failure:?}: {text}"),
    };
    let mut out = Vec::new();
    value.write(Protocol::Resp3, &mut out);
    let show = |&byte: &u8| match byte {
        b' '..=b'~' => char::from(byte).to_string(),
        _ => format!("<{byte:02x}>"),
    };
    out.iter().map(show).collect::<String>().replace("<0d><0a>", " ").trim_end().into()
}

fn assert_error(text: &str, part: &str) {
    let reply = reply(text);
    assert!(reply.contains("-ERR") && reply.contains(part), "{text:.200}: {reply:.200}");
}
