//! The address of a node's HTTP API.

use flotilla_api::Token;
use hyper::Uri;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

/// `http://HOST:PORT` or `https://HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    authority: String,
    is_tls: bool,
    token: Option<Token>,
}

impl Endpoint {
    /// `HOST:PORT`.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Each request to this endpoint has the token.
    #[must_use]
    pub fn with_token(self, token: Option<Token>) -> Endpoint {
        Endpoint { token, ..self }
    }

    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Without the port and the brackets of an IPv6 address.
    pub(crate) fn host(&self) -> &str {
        let host = self.authority.rsplit_once(':').map_or(&*self.authority, |(host, _)| host);
        host.trim_matches(['[', ']'])
    }

    pub fn token(&self) -> Option<&Token> {
        self.token.as_ref()
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Endpoint {
        Endpoint { authority: address.to_string(), is_tls: false, token: None }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_tls { "https" } else { "http" }, self.authority)
    }
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Endpoint, String> {
        // Clap puts the value in front.
        let invalid = || "expected http://HOST:PORT or https://HOST:PORT without a path".to_owned();
        let url = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let (is_tls, port_default) = match uri.scheme_str() {
            Some("http") if url != text => (false, None),
            Some("http") => (false, Some(80)),
            Some("https") => (true, Some(443)),
            _ => return Err(invalid()),
        };
        let is_bare = uri.path() == "/" && uri.query().is_none();
        let authority = uri.authority().filter(|authority| {
            is_bare && !authority.host().is_empty() && !authority.as_str().contains('@')
        });
        let authority = authority.ok_or_else(invalid)?;
        let port = authority.port_u16().or(port_default).ok_or_else(invalid)?;
        Ok(Endpoint { authority: format!("{}:{port}", authority.host()), is_tls, token: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_a_url_without_path() {
        let authority = |text: &str| text.parse::<Endpoint>().map(|endpoint| endpoint.authority);
        assert_eq!(authority("http://localhost:7070"), Ok("localhost:7070".into()));
        assert_eq!(authority("http://10.0.0.1:7070/"), Ok("10.0.0.1:7070".into()));
        assert_eq!(authority("http://proxy"), Ok("proxy:80".into()));
        assert_eq!(authority("localhost:7070"), Ok("localhost:7070".into()));
        assert_eq!(authority("[::1]:7070"), Ok("[::1]:7070".into()));
        assert_eq!(
            "https://db1".parse::<Endpoint>().map(|endpoint| endpoint.to_string()),
            Ok("https://db1:443".into())
        );
        assert_eq!("https://[::1]:7070".parse::<Endpoint>().expect("valid").host(), "::1");
        for invalid in ["localhost", "ftp://a:1", "http://a:1/b", "a:1/b", ":7070", "a:x", ""] {
            assert!(
                authority(invalid).expect_err(invalid).contains("expected http://HOST:PORT"),
                "{invalid}"
            );
        }
    }
}
