//! Names the indexes that an export leaves out.

use super::Selection;
use bytes::Bytes;
use flotilla_api::printable::{message, shell_word};
use flotilla_client::Client;
use flotilla_console::output::warn;
use flotilla_protocol::status::ClusterStatus;
use flotilla_search::Definition;
use flotilla_types::{Key, Purpose};

impl Selection {
    /// Whether it has all keys of this database.
    fn has_whole(&self, database: u8) -> bool {
        self.has_all_keys && self.scans.iter().any(|scan| scan.space.number() == database)
    }
}

/// The export is complete without this note, so a failure is ignored.
pub(super) async fn name_those_of_cluster(client: &Client, selection: &Selection) -> Option<()> {
    let body = client.get("/v1/cluster").await.ok()?;
    let indexes = ClusterStatus::from_json(&body).ok()?.indexes;
    for index in indexes.iter().filter(|index| selection.has_whole(index.db)) {
        let (name, db) = (&index.name, index.db);
        warn(format!("left out the index {name:?}: see `flotilla index list --db {db} --json`"));
    }
    Some(())
}

pub(super) fn is_definition(key: &Key) -> bool {
    key.internal_name(Purpose::Index).is_some()
}

/// After a flush, only the backup has the definition, so this prints all of it.
pub(super) fn name_one_of_backup(key: &Key, row: Bytes, selection: &Selection) {
    match Definition::decode(key, row) {
        Ok(index) if selection.has_whole(index.database.number()) => {
            let words = std::iter::once(&index.name).chain(&index.words);
            let words = words.map(|word| quote(word));
            warn(format!(
                "left out an index: create it with `redis-cli -n {} FT.CREATE {}`",
                index.database.number(),
                Vec::from_iter(words).join(" ")
            ));
        }
        Ok(_) => {}
        Err(error) => warn(format!("left out an index that this release cannot read: {error}")),
    }
}

/// Bytes that a message cannot show get the escapes of Bash.
fn quote(word: &[u8]) -> String {
    match str::from_utf8(word) {
        Ok(text) if message(text) == text => shell_word(text),
        _ => format!("$'{}'", word.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_words_keep_their_bytes() {
        let quoted = [&b"TAG"[..], b"$.a b", b"\t", b"\xff':"].map(quote);
        assert_eq!(quoted, ["TAG", "'$.a b'", r"$'\t'", r"$'\xff\':'"]);
    }
}
