//! Creates an index with its aliases. A repeated request is harmless, because it has the same
//! definition.

use super::Import;
use crate::indexes::{self, ClusterIndexes, has_code};
use anyhow::Context;
use flotilla_api::ErrorCode;
use flotilla_api::printable::escape;
use flotilla_input::Index;

impl Import {
    /// Replaces an index that has the same name and another definition, which deletes no key and
    /// no alias. An index or an alias that the cluster refuses is left out.
    pub(crate) async fn write_index(&mut self, index: &Index) -> anyhow::Result<()> {
        let context = || format!("cannot create the index \"{}\"", escape(&index.name));
        let cluster = ClusterIndexes { client: self.plan.client(), retry_for: self.plan.retry_for };
        let mut response = cluster.create(index).await.with_context(context)?;
        if has_code(&response, ErrorCode::NameTaken) {
            if self.plan.only_absent {
                self.count.skipped += 1;
                return Ok(());
            }
            // Aliases end with their index. After an interruption, a second run could restore only
            // those of the input.
            let present = cluster.aliases_of(index).await.with_context(context)?;
            if let Some(alias) = present.iter().find(|alias| !index.aliases.contains(alias)) {
                let reason = format!(
                    "replacing it would delete its alias \"{}\": move or delete that first",
                    escape(alias)
                );
                self.left_out.push(indexes::left_out(index.space, &index.name, reason));
                return Ok(());
            }
            cluster.remove(index).await.with_context(context)?;
            response = cluster.create(index).await.with_context(context)?;
        }
        match response.into_success() {
            Ok(response) if self.plan.only_absent && response.status == 200 => {
                self.count.skipped += 1;
            }
            Ok(_) => self.count.written += 1,
            Err(error) if error.is_temporary() => return Err(error).with_context(context),
            Err(error) => {
                self.left_out.push(indexes::left_out(index.space, &index.name, error));
                return Ok(());
            }
        }
        for alias in &index.aliases {
            if self.plan.only_absent && cluster.has_name(index.space, alias).await? {
                continue;
            }
            match cluster.set_alias(alias, index).await.with_context(context)?.into_success() {
                Ok(_) => {}
                Err(error) if error.is_temporary() => return Err(error).with_context(context),
                Err(error) => self.left_out.push(format!(
                    "the alias \"{}\" of {}",
                    escape(alias),
                    indexes::left_out(index.space, &index.name, error)
                )),
            }
        }
        Ok(())
    }
}
