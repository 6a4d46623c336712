//! Calls and their replies between nodes.

use bytes::Bytes;
use flotilla_commands::{CallReply, CallRequest, MemoryStore};

/// Any decoded call can be routed, and both formats survive another round.
pub(super) fn call(input: &[u8]) {
    let input = Bytes::copy_from_slice(input);
    if let Ok(request) = CallRequest::decode(input.clone()) {
        assert!(request.keys().all(|key| !key.as_bytes().is_empty()));
        assert_eq!(CallRequest::decode(request.encode()), Ok(request));
    }
    if let Ok(reply) = CallReply::decode(input) {
        let encoded = reply.encode();
        assert_eq!(CallReply::decode(encoded.clone()).map(|reply| reply.encode()), Ok(encoded));
    }
}

pub(super) fn call_seeds() -> Vec<Vec<u8>> {
    let lines = ["SELECT 1", "HSET h f v", "HGETALL h", "ZINCRBY z 1 m", "ZUNION 1 z", "INCR h"];
    let mut store = MemoryStore::default();
    let request = store.request(lines.map(MemoryStore::words).into());
    vec![request.encode().into(), store.call(&request).encode().into()]
}
