//! The bucket `backups` and a token service on loopback. A rule decides how each request fails.
//! The mock checks no signatures, and its uploads have one part: SeaweedFS covers those.

use base64::prelude::{BASE64_STANDARD, Engine};
use percent_encoding::percent_decode_str;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

/// S3 may return fewer keys than a client asks for.
pub(super) const PAGE_KEYS: usize = 5;
/// Continuation tokens are opaque, and need escaping in a URL.
const TOKEN_PREFIX: &str = "1+/=";
const ROLE_CREDENTIALS: &str = "<AssumeRoleWithWebIdentityResponse>\
    <AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>role-id</AccessKeyId>\
    <SecretAccessKey>hidden-role-key</SecretAccessKey>\
    <SessionToken>hidden-role-session</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration>\
    </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Serve,
    IgnoreCondition,
    /// Like S3 after a wrong signature, the error quotes the request.
    Refuse(u16, &'static str),
    /// A proxy's error in plain text, which also quotes the request.
    Echo,
    Disconnect,
    /// Executes the request, and then disconnects.
    LoseReply,
    /// Executes the request, and then answers with 500.
    FailAfterwards,
    /// Sends only half of the body.
    CutReply,
    /// Waits for the next rule.
    Hang,
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) method: String,
    pub(super) path: String,
    pub(super) query: BTreeMap<String, String>,
    head: String,
}

struct Response {
    status: u16,
    headers: String,
    body: Vec<u8>,
}

struct State {
    objects: BTreeMap<String, Vec<u8>>,
    /// The keys in the storage class `GLACIER`.
    cold: BTreeSet<String>,
    requests: Vec<Request>,
    part: Option<Vec<u8>>,
    rule: Box<dyn FnMut(&Request) -> Action + Send>,
}

/// Its threads end with the tests.
pub(super) struct MockS3 {
    pub(super) address: SocketAddr,
    state: Mutex<State>,
    new_rule: Condvar,
}

impl MockS3 {
    pub(super) fn start() -> Arc<MockS3> {
        MockS3::listen(|socket| socket)
    }

    /// Also returns its certificate as PEM.
    pub(super) fn start_with_tls() -> (Arc<MockS3>, String) {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("issued");
        let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions().expect("a version of TLS");
        let config = config.with_no_client_auth();
        let config = config.with_single_cert(vec![issued.cert.der().clone()], key);
        let config = Arc::new(config.expect("a valid key"));
        let mock = MockS3::listen(move |socket| {
            StreamOwned::new(ServerConnection::new(config.clone()).expect("a session"), socket)
        });
        let encoded = BASE64_STANDARD.encode(issued.cert.der());
        (mock, format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n"))
    }

    fn listen<S: Read + Write + Send + 'static>(
        wrap: impl Fn(TcpStream) -> S + Send + 'static,
    ) -> Arc<MockS3> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let rule = Box::new(|_: &Request| Action::Serve);
        let mock = Arc::new(MockS3 {
            address: listener.local_addr().expect("an address"),
            state: Mutex::new(State {
                objects: BTreeMap::new(),
                cold: BTreeSet::new(),
                requests: Vec::new(),
                part: None,
                rule,
            }),
            new_rule: Condvar::new(),
        });
        let server = mock.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok).map(wrap) {
                let server = server.clone();
                // The client notices a failure.
                std::thread::spawn(move || server.serve(stream));
            }
        });
        mock
    }

    pub(super) fn set_rule(&self, rule: impl FnMut(&Request) -> Action + Send + 'static) {
        self.state().rule = Box::new(rule);
        self.new_rule.notify_all();
    }

    /// Moves an object to `GLACIER`, as a lifecycle rule does.
    pub(super) fn freeze(&self, key_end: &str) {
        let mut state = self.state();
        let key =
            state.objects.keys().find(|key| key.ends_with(key_end)).expect("an object").clone();
        state.cold.insert(key);
    }

    /// The requests since the last call.
    pub(super) fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.state().requests)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }

    fn serve(&self, mut stream: impl Read + Write) -> io::Result<()> {
        let (request, body) = Request::read(BufReader::new(&mut stream))?;
        let mut action = Action::Hang;
        let hangs = |state: &mut State| {
            action = (state.rule)(&request);
            action == Action::Hang
        };
        let mut state = self.new_rule.wait_while(self.state(), hangs).expect("no panic");
        state.requests.push(request.clone());
        let response = match action {
            Action::Disconnect => return Ok(()),
            Action::Refuse(status, code) => request.error(status, code),
            Action::Echo => Response::new(400, request.head.clone()),
            _ => state.execute(&request, body, action),
        };
        drop(state);
        let Response { status, headers, mut body } = match action {
            Action::LoseReply => return Ok(()),
            Action::FailAfterwards => request.error(500, "InternalError"),
            _ => response,
        };
        let head = format!(
            "HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {}\r\netag: \"1\"\r\n\
             last-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n{headers}\r\n",
            body.len()
        );
        if request.method == "HEAD" {
            body.clear();
        } else if action == Action::CutReply {
            body.truncate(body.len() / 2);
        }
        stream.write_all(&[head.into_bytes(), body].concat())?;
        stream.flush()
    }
}

impl State {
    fn execute(&mut self, request: &Request, body: Vec<u8>, action: Action) -> Response {
        if request.query.contains_key("WebIdentityToken") {
            return Response::new(200, ROLE_CREDENTIALS);
        }
        if request.path == "/backups" {
            return self.list(request);
        }
        let Some(key) = request.path.strip_prefix("/backups/") else {
            return request.error(404, "NoSuchBucket");
        };
        let must_be_new =
            request.header("if-none-match") == Some("*") && action != Action::IgnoreCondition;
        match (request.method.as_str(), self.objects.get(key)) {
            (method, _) if request.query.contains_key("uploadId") => {
                match (method, self.part.take()) {
                    ("PUT", _) => {
                        self.part = Some(body);
                        Response::new(200, "")
                    }
                    ("POST", Some(part)) => {
                        self.objects.insert(key.to_owned(), part);
                        Response::new(200, "<Result><ETag>1</ETag></Result>")
                    }
                    _ => request.error(404, "NoSuchUpload"),
                }
            }
            ("POST", _) => Response::new(200, "<Result><UploadId>1</UploadId></Result>"),
            ("PUT", Some(_)) if must_be_new => request.error(412, "PreconditionFailed"),
            ("PUT", _) => {
                self.objects.insert(key.to_owned(), body);
                Response::new(200, "")
            }
            ("DELETE", _) => {
                self.objects.remove(key);
                Response::new(204, "")
            }
            ("GET", _) if self.cold.contains(key) => request.error(403, "InvalidObjectState"),
            ("GET" | "HEAD", Some(object)) => Response::range(object, request.header("range")),
            ("GET" | "HEAD", None) => request.error(404, "NoSuchKey"),
            _ => request.error(405, "MethodNotAllowed"),
        }
    }

    fn list(&self, request: &Request) -> Response {
        let token = request.query.get("continuation-token");
        let first = token.map_or("", |token| token.strip_prefix(TOKEN_PREFIX).expect("our token"));
        let objects = self.objects.range(first.to_owned()..);
        let mut objects = objects.filter(|(key, _)| key.starts_with(&request.query["prefix"]));
        let mut page = String::new();
        for (key, object) in objects.by_ref().take(PAGE_KEYS) {
            let class = if self.cold.contains(key) { "GLACIER" } else { "STANDARD" };
            page += &format!(
                "<Contents><Key>{key}</Key><Size>{}</Size><StorageClass>{class}</StorageClass>\
                 <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                object.len()
            );
        }
        if let Some((key, _)) = objects.next() {
            page += "<IsTruncated>true</IsTruncated>";
            page += &format!("<NextContinuationToken>{TOKEN_PREFIX}{key}</NextContinuationToken>");
        }
        Response::new(200, format!("<ListBucketResult>{page}</ListBucketResult>"))
    }
}

impl Request {
    fn read(mut stream: impl BufRead) -> io::Result<(Request, Vec<u8>)> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let words: Vec<&str> = head.split(' ').collect();
        let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let request = Request {
            method: words[0].to_owned(),
            path: decode(path),
            query: pairs.map(|(name, value)| (decode(name), decode(value))).collect(),
            head: head.clone(),
        };
        let length = request.header("content-length").unwrap_or("0");
        let mut body = vec![0; length.parse().expect("a number")];
        stream.read_exact(&mut body)?;
        Ok((request, body))
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    fn error(&self, status: u16, code: &str) -> Response {
        let quote = format!("<CanonicalRequest>{}</CanonicalRequest>", self.head);
        let body = format!("<Error><Code>{code}</Code><Message>Refused.</Message>{quote}</Error>");
        Response::new(status, body)
    }
}

impl Response {
    fn new(status: u16, body: impl Into<Vec<u8>>) -> Response {
        Response { status, headers: String::new(), body: body.into() }
    }

    fn range(object: &[u8], header: Option<&str>) -> Response {
        let range = header.and_then(|header| header.strip_prefix("bytes=")?.split_once('-'));
        let Some((first, last)) = range else { return Response::new(200, object) };
        let first: usize = first.parse().expect("a number");
        let last = last.parse().unwrap_or(usize::MAX).min(object.len() - 1);
        let headers = format!("content-range: bytes {first}-{last}/{}\r\n", object.len());
        Response { headers, ..Response::new(206, &object[first..=last]) }
    }
}
