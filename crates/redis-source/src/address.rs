//! The URL of a Redis server. Errors never repeat it, because it may contain a password.

use flotilla_api::http::decode_segment;
use flotilla_client::Authorities;
use std::fmt;
use std::str::FromStr;

const PORT_DEFAULT: u16 = 6379;
const EXPECTED: &str = "expected redis://HOST, or rediss://HOST for TLS; a user with a password, \
                        a port and a database number are optional";

#[derive(Clone)]
pub struct Address {
    /// An IPv6 address has brackets.
    pub(super) host: String,
    pub(super) port: u16,
    /// Differs from `host` if a Sentinel or a node of a Redis Cluster has named this server.
    pub(super) url_host: String,
    pub(super) user: Option<String>,
    pub password: Option<String>,
    /// `None` means all databases.
    pub database: Option<u32>,
    pub is_tls: bool,
    /// Required for TLS.
    pub authorities: Option<Authorities>,
}

impl Address {
    /// Another server with the same credentials.
    pub(super) fn of_peer(&self, host: &str, port: u16) -> Address {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        Address { host, port, ..self.clone() }
    }
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(url: &str) -> Result<Address, &'static str> {
        let (is_tls, rest) = match url.split_once("://") {
            Some(("redis" | "valkey", rest)) => (false, rest),
            Some(("rediss" | "valkeys", rest)) => (true, rest),
            Some((scheme, _)) if scheme.contains("sentinel") || scheme.contains("cluster") => {
                return Err(
                    "use redis:// or rediss:// with one Sentinel or node: the rest is detected",
                );
            }
            _ => return Err(EXPECTED),
        };
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = credentials.split_once(':').unwrap_or(("", credentials));
        if rest.contains('?') {
            return Err(
                "remove the options after `?`: use /3 for a database, and --from-ca for TLS",
            );
        }
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !authority.ends_with(']') => {
                (host, port.parse().map_err(|_| EXPECTED)?)
            }
            _ => (authority, PORT_DEFAULT),
        };
        if host.is_empty() || host.contains('#') {
            return Err(EXPECTED);
        }
        Ok(Address {
            host: host.to_owned(),
            port,
            url_host: host.to_owned(),
            user: decode(user)?,
            password: decode(password)?,
            database: if path.is_empty() {
                None
            } else {
                Some(path.parse().map_err(|_| EXPECTED)?)
            },
            is_tls,
            authorities: None,
        })
    }
}

fn decode(text: &str) -> Result<Option<String>, &'static str> {
    let text = decode_segment(text).map_err(|_| "in the user and the password, write % as %25")?;
    Ok((!text.is_empty()).then_some(text))
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_parts_but_scheme_and_host_are_optional() {
        let full: Address = "rediss://me:a%25/b@c@[::1]:7000/3".parse().expect("valid");
        assert_eq!((&*full.to_string(), full.database, full.is_tls), ("[::1]:7000", Some(3), true));
        assert_eq!((full.user.as_deref(), full.password.as_deref()), (Some("me"), Some("a%/b@c")));
        let short: Address = "redis://[::1]/".parse().expect("valid");
        assert_eq!(
            (&*short.to_string(), short.database, short.password),
            ("[::1]:6379", None, None)
        );
        for url in ["h:1", "http://h", "redis://", "redis://h:x", "redis://h/x", "redis://h?db=1"] {
            assert!(url.parse::<Address>().is_err(), "{url}");
        }
    }

    #[test]
    fn options_of_client_libraries_are_named_as_the_cause() {
        let error = "rediss://h/0?ssl_cert_reqs=required".parse::<Address>().err();
        assert!(error.is_some_and(|error| error.starts_with("remove the options")), "{error:?}");
        let address: Address = "redis://:a?b@h".parse().expect("valid");
        assert_eq!(address.password.as_deref(), Some("a?b"));
    }
}
