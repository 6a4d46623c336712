//! Prepared requests: only the key is inserted before each one is sent.

use crate::LoadPlan;
use crate::keys::key_of;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_types::Rng;
use std::net::SocketAddr;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Flotilla,
    /// `POST /v1/txn` with two puts.
    Transactions,
    Redis {
        pipeline: usize,
    },
}

/// A read and a write for one target.
#[derive(Clone, Debug)]
pub struct Requests {
    put: Template,
    get: Template,
    /// At the end of a put, this many bytes depend on its key.
    distinct_bytes: usize,
}

/// The bytes around the keys.
#[derive(Clone, Debug)]
struct Template(Vec<Vec<u8>>);

impl Requests {
    pub fn new(plan: &LoadPlan, target: SocketAddr) -> Requests {
        let LoadPlan { protocol, value_bytes, ref token, .. } = *plan;
        let value = plan.value();
        let template = |before: String, after: Vec<u8>| Template(vec![before.into_bytes(), after]);
        let token = token.as_ref().map_or_else(String::new, |token| {
            format!("authorization: Bearer {}\r\n", token.as_str())
        });
        let key_bytes = key_of(0).len();
        match protocol {
            Protocol::Redis { .. } => Requests {
                distinct_bytes: 0,
                put: template(
                    format!("*3\r\n$3\r\nSET\r\n${key_bytes}\r\n"),
                    [format!("\r\n${value_bytes}\r\n").as_bytes(), &value, b"\r\n"].concat(),
                ),
                get: template(format!("*2\r\n$3\r\nGET\r\n${key_bytes}\r\n"), b"\r\n".into()),
            },
            Protocol::Transactions => {
                let start = r#"{"put":{"key":""#;
                let end = format!(
                    r#"","value":"{}"}}}}"#,
                    &BASE64_STANDARD.encode(&value)[..value_bytes]
                );
                let length = r#"{"then":[,]}"#.len() + 2 * (start.len() + key_bytes + end.len());
                let head = format!(
                    "POST /v1/txn HTTP/1.1\r\nhost: {target}\r\n{token}content-length: \
                     {length}\r\n\r\n"
                );
                let parts = [
                    format!(r#"{head}{{"then":[{start}"#),
                    format!("{end},{start}"),
                    format!("{end}]}}"),
                ];
                let put = Template(parts.map(String::into_bytes).into());
                Requests { get: put.clone(), put, distinct_bytes: 0 }
            }
            Protocol::Flotilla => {
                let put_tail = format!(
                    " HTTP/1.1\r\nhost: {target}\r\n{token}content-length: {value_bytes}\r\n\r\n"
                );
                let get_tail = format!(" HTTP/1.1\r\nhost: {target}\r\n{token}\r\n");
                Requests {
                    put: template("PUT /v1/kv/".into(), [put_tail.as_bytes(), &value].concat()),
                    get: template("GET /v1/kv/".into(), get_tail.into_bytes()),
                    distinct_bytes: if plan.has_distinct_values { value_bytes } else { 0 },
                }
            }
        }
    }

    /// Calls `choose` for the number of each key.
    pub(super) fn append(
        &self,
        buffer: &mut Vec<u8>,
        is_put: bool,
        mut choose: impl FnMut() -> u64,
    ) {
        let Template(parts) = if is_put { &self.put } else { &self.get };
        buffer.extend_from_slice(&parts[0]);
        for part in &parts[1..] {
            let number = choose();
            append_key(buffer, number);
            buffer.extend_from_slice(part);
            if is_put {
                let start = buffer.len() - self.distinct_bytes;
                crate::fill_randomly(&mut buffer[start..], &mut Rng::new(number));
            }
        }
    }
}

/// Faster than [`key_of`].
fn append_key(buffer: &mut Vec<u8>, number: u64) {
    let mut digits = *b"bench/000000000000";
    let mut rest = number;
    let mut at = digits.len();
    while rest > 0 && at > 6 {
        at -= 1;
        digits[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    buffer.extend_from_slice(&digits);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan_for;

    fn text(protocol: Protocol, is_put: bool) -> String {
        let mut buffer = Vec::new();
        let target = "127.0.0.1:80".parse().expect("an address");
        Requests::new(&LoadPlan { protocol, ..plan_for(target) }, target).append(
            &mut buffer,
            is_put,
            || 1234,
        );
        String::from_utf8(buffer).expect("text")
    }

    #[test]
    fn put_has_correct_length() {
        for protocol in [Protocol::Flotilla, Protocol::Transactions] {
            let request = text(protocol, true);
            let (head, body) = request.split_once("\r\n\r\n").expect("a head");
            assert!(head.contains(&format!("content-length: {}", body.len())), "{request}");
        }
    }

    #[test]
    fn request_has_key() {
        assert!(
            text(Protocol::Flotilla, false)
                .starts_with(&format!("GET /v1/kv/{} HTTP/1.1\r\n", key_of(1234)))
        );
    }
}
