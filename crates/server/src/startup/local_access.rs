//! Gives the commands on a node's own machine access to the node, without a user.
//!
//! A node on a network, or one that requires credentials, writes its URL and a token
//! to a file that only its owner and root can read. The token has all rights on this
//! node until the process ends. So an operator can always create the first user, or replace a lost
//! token.

use flotilla_api::Token;
use flotilla_client::Authorities;
use flotilla_config::ServerConfig;
use flotilla_host::data_dir::DataDir;
use flotilla_host::random::random_bytes;
use flotilla_network::tls::NodeKey;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// What the file says about a node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNode {
    pub url: String,
    token: String,
    /// The certificates of the cluster's authorities, as PEM.
    pub authorities: Option<String>,
    #[serde(default)]
    key_file: PathBuf,
}

pub(crate) struct LocalAccess {
    file: PathBuf,
    token: Token,
    node: LocalNode,
    /// The lock shows that the node runs. A killed node leaves its file behind.
    locked: File,
    has_authorities: Rc<Cell<bool>>,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "commands on this machine need a token, because {} cannot be written: {source}",
    path.display()
)]
pub(crate) struct LocalAccessError {
    path: PathBuf,
    source: io::Error,
}

impl LocalAccess {
    /// Writes the file of the node that listens on `listener`.
    pub(crate) fn create(
        listener: SocketAddr,
        config: &ServerConfig,
    ) -> Result<LocalAccess, LocalAccessError> {
        let directory = directories().swap_remove(0);
        let file = directory.join(file_name(listener));
        let create = || {
            let token = Token::new(random_bytes()?);
            let scheme = if config.requires_tls { "https" } else { "http" };
            let url = format!("{scheme}://{}", reachable(listener));
            DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
            let key_file = std::path::absolute(DataDir::key_file(&config.data_dir))?;
            let node =
                LocalNode { url, key_file, token: token.as_str().to_owned(), authorities: None };
            Ok(LocalAccess {
                locked: node.write(&file)?,
                file: file.clone(),
                token,
                node,
                has_authorities: Rc::default(),
            })
        };
        create().map_err(|source| LocalAccessError { path: file.clone(), source })
    }

    pub(crate) fn token(&self) -> &Token {
        &self.token
    }

    /// Becomes true with [`LocalAccess::set_authorities`].
    pub(crate) fn has_authorities(&self) -> Rc<Cell<bool>> {
        Rc::clone(&self.has_authorities)
    }

    /// Adds the certificates of the cluster's authorities. Without them, commands cannot use HTTPS.
    pub(crate) fn set_authorities(&mut self, authorities: &str) {
        self.has_authorities.set(true);
        if self.node.authorities.as_deref() != Some(authorities) {
            self.node.authorities = Some(authorities.to_owned());
            match self.node.write(&self.file) {
                Ok(locked) => self.locked = locked,
                Err(error) => tracing::warn!(
                    "commands on this machine cannot use HTTPS, because {} cannot be written: \
                     {error}",
                    self.file.display()
                ),
            }
        }
    }
}

impl Drop for LocalAccess {
    fn drop(&mut self) {
        // The next process may have written its own already.
        if LocalNode::read(&self.file).is_some_and(|found| found.token == self.node.token) {
            let _ = remove(&self.file);
        }
    }
}

impl LocalNode {
    /// The running nodes on this machine whose files this user may read, the user's own first.
    pub fn all() -> Vec<LocalNode> {
        let entries = directories()
            .into_iter()
            .filter_map(|directory| std::fs::read_dir(directory).ok())
            .flatten()
            .flatten();
        entries.filter_map(|entry| LocalNode::read(&entry.path())).collect()
    }

    pub fn token(&self) -> Option<Token> {
        Token::parse(&self.token).ok()
    }

    /// Connects to other nodes with this node's key, which gives access to their status and
    /// metrics.
    pub fn as_member(&self) -> Option<Authorities> {
        let key = NodeKey::load(&self.key_file, |_| Err(io::ErrorKind::NotFound.into())).ok()?;
        Authorities::for_member(self.authorities.as_ref()?.as_bytes(), key.client_certificate())
            .ok()
    }

    /// Whether the node listens at HOST:PORT. It must be exactly the address of the listener:
    /// otherwise, another process could get the token.
    pub fn is_at(&self, authority: &str) -> bool {
        self.url.split_once("://").is_some_and(|(_, own)| own == authority)
    }

    fn read(file: &Path) -> Option<LocalNode> {
        let file = File::open(file).ok().filter(|file| file.try_lock_shared().is_err())?;
        serde_json::from_reader(io::BufReader::new(file)).ok()
    }

    fn write(&self, file: &Path) -> io::Result<File> {
        let temporary = file.with_extension("new");
        // A file of an earlier process may have other permissions.
        remove(&temporary)?;
        let mut out =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        out.write_all(&serde_json::to_vec(self)?)?;
        out.lock()?;
        std::fs::rename(&temporary, file).map(|()| out)
    }
}

/// An address at which the listener accepts connections of this machine.
fn reachable(listener: SocketAddr) -> SocketAddr {
    let local = if listener.is_ipv4() {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    } else {
        IpAddr::V6(Ipv6Addr::LOCALHOST)
    };
    if listener.ip().is_unspecified() { SocketAddr::new(local, listener.port()) } else { listener }
}

/// Where the files of this user's nodes are, then where those of the system are.
fn directories() -> Vec<PathBuf> {
    let own = std::env::var_os("XDG_RUNTIME_DIR")
        .filter(|directory| !directory.is_empty())
        .map(|directory| Path::new(&directory).join("flotilla"));
    own.into_iter().chain([PathBuf::from("/run/flotilla")]).collect()
}

fn file_name(listener: SocketAddr) -> String {
    format!("{listener}.json")
}

fn remove(file: &Path) -> io::Result<()> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
