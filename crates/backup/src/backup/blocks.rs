//! Reads the verified blocks of a backup. After a failure, it continues at another node.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use flotilla_client::{ClientError, Method, Request, ResponseStream};
use flotilla_console::failover::Failover;
use flotilla_feed::{Block, BlockReader};

pub(super) struct Blocks {
    path: String,
    /// The id of the last block.
    from: Option<Vec<u8>>,
    reader: BlockReader,
    response: Option<ResponseStream>,
}

impl Blocks {
    pub(super) fn new(path: String, from: Option<Vec<u8>>) -> Blocks {
        let reader = if from.is_some() { BlockReader::for_part() } else { BlockReader::default() };
        Blocks { path, from, reader, response: None }
    }

    /// The next block, and its bytes.
    pub(super) async fn next(&mut self, nodes: &mut Failover) -> anyhow::Result<(Block, Bytes)> {
        loop {
            if let Some((block, bytes)) = self.reader.next_block()? {
                nodes.note_progress();
                self.from = block.resume_id().map(<[u8]>::to_vec);
                return Ok((block, bytes));
            }
            match self.receive(nodes).await {
                Ok(Some(part)) => self.reader.push(&part),
                Ok(None) => {
                    self.disconnect();
                    nodes.change_node().await;
                }
                Err(error) => {
                    self.disconnect();
                    nodes.handle(error.into()).await?;
                }
            }
        }
    }

    /// Drops all that the node has sent after the last block.
    pub(super) fn disconnect(&mut self) {
        self.response = None;
        self.reader.drop_rest();
    }

    async fn receive(&mut self, nodes: &Failover) -> Result<Option<Bytes>, ClientError> {
        if let Some(response) = &mut self.response {
            return response.next().await;
        }
        let mut request = nodes.pin(Request::new(Method::GET, &self.path).endless());
        if let Some(id) = &self.from {
            request = request.header("last-event-id", BASE64_URL_SAFE_NO_PAD.encode(id));
        }
        self.response.insert(nodes.client().stream(&request).await?).next().await
    }
}
