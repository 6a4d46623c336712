//! The first bytes of a connection (docs/internals/formats.md, "Links and frames"). Both sides
//! check the nodes, the cluster and the formats.

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_protocol::message::Channel;
use flotilla_protocol::request::Formats;
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{ClusterId, NodeId};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The link formats of the previous release and of this one.
pub const LINK_FORMATS: (u32, u32) = (5, 6);
/// No earlier release accepts these.
pub(super) const OWN_LINK_FORMATS: (u32, u32) = (LINK_FORMATS.1, LINK_FORMATS.1);

const MAGIC: &[u8; 8] = b"FLOTLINK";
/// In the reason of a refusal. It is part of the link format.
pub(super) const OTHER_CLUSTER: &str = "belongs to cluster";
/// Likewise, in all releases.
pub(super) const OTHER_FORMATS: &str = "link formats";
const BODY_BYTES_MAX: usize = 1024;
/// The longest host name (RFC 1035, section 2.3.4) and a port.
const ADDRESS_BYTES_MAX: usize = 255 + 6;

/// The link formats that a member offers. Older releases have the link format of the previous one,
/// and only the format level of the cluster keeps them out. So no other level may offer it.
pub(super) fn formats_at(format_level: u32) -> (u32, u32) {
    if format_level == Formats::SUPPORTED.min { LINK_FORMATS } else { OWN_LINK_FORMATS }
}

/// The first message of the dialing node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The lowest and the highest link format.
    pub formats: (u32, u32),
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The node that it expects.
    pub to: NodeId,
    /// A random number of the process. It changes with a restart.
    pub incarnation: u64,
    /// Increases with each connection of the process.
    pub number: u64,
    pub channel: Channel,
    /// Its advertised HOST:PORT.
    pub address: Option<String>,
    /// Its HTTP address, for a node that must join again. Only together with `address`.
    pub http: Option<String>,
}

/// The answer of the dialed node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Frames follow.
    Accepted {
        /// The highest format that both support.
        format: u32,
    },
    /// The connection is closed.
    Refused {
        /// One line.
        reason: String,
    },
    /// The dialing node was removed from the cluster.
    Removed,
    /// The dialed node is the expected one, and is still joining.
    Joining,
    /// Both nodes have the same id.
    Yourself,
    /// The dialed node accepts only encrypted connections.
    NeedsTls,
    /// The dialed node does not know the dialing one with this key. If it has just joined, it tries
    /// again.
    Unknown,
}

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("the handshake was interrupted: {0}")]
    Io(#[from] io::Error),
    /// The other side is not a Flotilla node.
    #[error("invalid Flotilla handshake: {0}")]
    Garbage(&'static str),
    #[error("invalid Flotilla handshake: {0}")]
    Fields(#[from] DecodeError),
}

impl Hello {
    /// Checks the hello as `node` of `cluster`, and chooses one of the formats `ours`.
    ///
    /// # Errors
    /// With the reason if the connection must be refused.
    pub fn check(&self, cluster: ClusterId, node: NodeId, ours: (u32, u32)) -> Result<u32, String> {
        let theirs = self.formats;
        let low = theirs.0.max(ours.0);
        let high = theirs.1.min(ours.1);
        if low > high {
            return Err(format!(
                "node {} supports {OTHER_FORMATS} {} to {}, node {node} supports {} to {}: stop \
                 the nodes of the earlier release, and upgrade all of them",
                self.node, theirs.0, theirs.1, ours.0, ours.1
            ));
        }
        if self.cluster != cluster {
            return Err(format!(
                "node {} {OTHER_CLUSTER} {}, node {node} to cluster {cluster}",
                self.node, self.cluster
            ));
        }
        if self.to != node {
            return Err(format!(
                "node {} expected node {} at this address, but found node {node}",
                self.node, self.to
            ));
        }
        if self.node == node {
            return Err(format!(
                "node {node} reached itself, or a second node runs on a copy of its data directory"
            ));
        }
        Ok(high)
    }

    /// Without magic number, length and checksum.
    pub fn encode(&self) -> BytesMut {
        let mut body = BytesMut::new();
        body.put_u32_le(self.formats.0);
        body.put_u32_le(self.formats.1);
        body.put_u128_le(self.cluster.0);
        body.put_u64_le(self.node.0);
        body.put_u64_le(self.to.0);
        body.put_u64_le(self.incarnation);
        body.put_u64_le(self.number);
        body.put_u8(match self.channel {
            Channel::Main => 0,
            Channel::Bulk => 1,
        });
        let addresses = [&self.address, &self.http].into_iter().map_while(Option::as_ref);
        for address in addresses.take_while(|address| address.len() <= ADDRESS_BYTES_MAX) {
            body.write_bytes(address.as_bytes());
        }
        body
    }

    /// Ignores further bytes, so that later formats can add fields.
    ///
    /// # Errors
    /// If a field is missing or invalid.
    pub fn decode(body: Bytes) -> Result<Hello, DecodeError> {
        let mut reader = Reader::new(body);
        let mut hello = Hello {
            formats: (reader.u32("lowest format")?, reader.u32("highest format")?),
            cluster: ClusterId(reader.u128("cluster id")?),
            node: NodeId(reader.u64("node id")?),
            to: NodeId(reader.u64("node id")?),
            incarnation: reader.u64("incarnation")?,
            number: reader.u64("connection number")?,
            channel: match reader.u8("channel")? {
                0 => Channel::Main,
                1 => Channel::Bulk,
                other => return Err(DecodeError::Invalid("channel", u64::from(other))),
            },
            address: read_address(&mut reader)?,
            http: None,
        };
        if hello.address.is_some() {
            hello.http = read_address(&mut reader)?;
        }
        Ok(hello)
    }
}

fn read_address(reader: &mut Reader) -> Result<Option<String>, DecodeError> {
    if reader.remaining() == 0 {
        return Ok(None);
    }
    let text = String::from_utf8(reader.bytes("address")?.to_vec()).ok();
    Ok(text.filter(|text| text.len() <= ADDRESS_BYTES_MAX))
}

impl Answer {
    /// Without magic number, length and checksum.
    pub fn encode(&self) -> BytesMut {
        let mut body = BytesMut::new();
        match self {
            Answer::Accepted { format } => {
                body.put_u8(0);
                body.put_u32_le(*format);
            }
            Answer::Refused { reason } => {
                let end = reason.floor_char_boundary(BODY_BYTES_MAX - 5);
                body.put_u8(1);
                body.write_bytes(&reason.as_bytes()[..end]);
            }
            Answer::Removed => body.put_u8(2),
            Answer::Joining => body.put_u8(3),
            Answer::Yourself => body.put_u8(4),
            Answer::NeedsTls => body.put_u8(5),
            Answer::Unknown => body.put_u8(6),
        }
        body
    }

    /// # Errors
    /// If a field is missing or invalid.
    pub fn decode(body: Bytes) -> Result<Answer, DecodeError> {
        let mut reader = Reader::new(body);
        match reader.u8("answer")? {
            0 => Ok(Answer::Accepted { format: reader.u32("format")? }),
            // The reason is logged, so control characters are removed.
            1 => {
                let reason = reader.bytes("reason")?;
                let reason = String::from_utf8_lossy(&reason).replace(char::is_control, "");
                Ok(Answer::Refused { reason })
            }
            2 => Ok(Answer::Removed),
            3 => Ok(Answer::Joining),
            4 => Ok(Answer::Yourself),
            5 => Ok(Answer::NeedsTls),
            6 => Ok(Answer::Unknown),
            other => Err(DecodeError::Invalid("answer", u64::from(other))),
        }
    }
}

/// Sends the hello and reads the answer.
///
/// # Errors
/// If the connection breaks or the answer is invalid.
pub async fn dial(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    hello: &Hello,
) -> Result<Answer, HandshakeError> {
    send(stream, hello.encode()).await?;
    Ok(Answer::decode(receive(stream).await?)?)
}

/// Reads the hello of the dialing node.
///
/// # Errors
/// If the connection breaks or the hello is invalid.
pub async fn accept(stream: &mut (impl AsyncRead + Unpin)) -> Result<Hello, HandshakeError> {
    Ok(Hello::decode(receive(stream).await?)?)
}

/// Answers the dialing node.
///
/// # Errors
/// If the connection breaks.
pub async fn answer(
    stream: &mut (impl AsyncWrite + Unpin),
    answer: &Answer,
) -> Result<(), HandshakeError> {
    Ok(send(stream, answer.encode()).await?)
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), body: BytesMut) -> io::Result<()> {
    let mut out = BytesMut::with_capacity(MAGIC.len() + 2 + body.len() + 4);
    out.put_slice(MAGIC);
    out.put_u16_le(body.len() as u16);
    out.put_slice(&body);
    out.put_u32_le(crc32c::crc32c(&body));
    stream.write_all(&out).await
}

async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> Result<Bytes, HandshakeError> {
    let mut start = [0; MAGIC.len() + 2];
    stream.read_exact(&mut start).await?;
    let (magic, length) = start.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err(HandshakeError::Garbage("wrong magic number"));
    }
    let length = usize::from(u16::from_le_bytes([length[0], length[1]]));
    if length > BODY_BYTES_MAX {
        return Err(HandshakeError::Garbage("too long"));
    }
    let mut body = vec![0; length + 4];
    stream.read_exact(&mut body).await?;
    let (fields, checksum) = body.split_at(length);
    if crc32c::crc32c(fields).to_le_bytes() != *checksum {
        return Err(HandshakeError::Garbage("wrong checksum"));
    }
    body.truncate(length);
    Ok(Bytes::from(body))
}
