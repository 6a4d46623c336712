//! Names the indexes that an export leaves out.

use super::Selection;
use bytes::Bytes;
use flotilla_api::printable::shell_word;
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
            let words = words.map(|word| shell_word(&String::from_utf8_lossy(word)));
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
