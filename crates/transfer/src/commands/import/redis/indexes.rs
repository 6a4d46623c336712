//! Copies the indexes: before the keys, so that a refusal comes early, and again at the end,
//! because tracking does not report them.

use super::Migration;
use crate::import::Import;
use crate::indexes::{self, ClusterIndexes};
use flotilla_input::Index;
use flotilla_redis_source::IndexDefinition;

impl Migration<'_> {
    /// Returns those that can be copied, and the lines for the others.
    pub(super) async fn read_indexes(&mut self) -> anyhow::Result<(Vec<Index>, Vec<String>)> {
        let found = self.copier.source.indexes().await?;
        let mut left_out = Vec::from_iter(found.left_out);
        let mut valid = Vec::new();
        for ((database, name), IndexDefinition { arguments, aliases }) in found.definitions {
            let space = self.target_of(database).expect("only the first 16 databases are asked");
            let index = Index { space, name, arguments, aliases };
            match indexes::check(&index) {
                Ok(()) => valid.push(index),
                Err(line) => left_out.push(line),
            }
        }
        Ok((valid, left_out))
    }

    /// Returns the lines for those that the cluster refuses.
    pub(super) async fn write_indexes(
        &mut self,
        present: Vec<Index>,
    ) -> anyhow::Result<Vec<String>> {
        let client = self.args.target.client();
        let cluster = ClusterIndexes { client, retry_for: self.args.retry_for };
        // `write_index` replaces an index that has changed, and moves its aliases.
        for old in self.indexes.iter().filter(|_| self.args.follow) {
            let of_database = || present.iter().filter(|index| index.space == old.space);
            if !of_database().any(|index| index.name == old.name) {
                cluster.remove(old).await?;
            }
            for alias in &old.aliases {
                if !of_database().any(|index| index.aliases.contains(alias)) {
                    cluster.remove_alias(old.space, alias).await?;
                }
            }
        }
        self.indexes.retain(|index| present.contains(index));
        // The summary counts only keys.
        let mut import = Import::new(self.args.plan(), 0);
        for index in present {
            if !self.indexes.contains(&index) {
                let refused = import.left_out().len();
                import.write_index(&index).await?;
                if import.left_out().len() == refused {
                    self.indexes.push(index);
                }
            }
        }
        Ok(import.left_out().to_vec())
    }

    /// For the end of the copy.
    pub(super) async fn copy_indexes(&mut self) -> anyhow::Result<()> {
        let (present, left_out) = self.read_indexes().await?;
        self.left_out.extend(left_out);
        let refused = self.write_indexes(present).await?;
        self.left_out.extend(refused);
        Ok(())
    }
}
