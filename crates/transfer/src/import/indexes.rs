//! Creates an index with its aliases. A repeated request is harmless, because it has the same definition.

use super::Import;
use crate::indexes::{self, ClusterIndexes, has_code};
use anyhow::Context;
use flotilla_api::ErrorCode;
use flotilla_api::printable::escape;
use flotilla_input::Index;

impl Import {
    /// Replaces an index that has the same name and another definition, which deletes no key. An
    /// index that the cluster refuses is left out.
    pub(crate) async fn write_index(&mut self, index: &Index) -> anyhow::Result<()> {
        let context = || format!("cannot create the index \"{}\"", escape(&index.name));
        let cluster = ClusterIndexes { client: self.plan.client(), retry_for: self.plan.retry_for };
        let mut response = cluster.create(index).await.with_context(context)?;
        let has_other = has_code(&response, ErrorCode::NameTaken);
        if self.plan.only_absent && (has_other || response.status == 200) {
            self.count.skipped += 1;
            return Ok(());
        }
        if has_other {
            cluster.remove(index).await.with_context(context)?;
            response = cluster.create(index).await.with_context(context)?;
        }
        let mut outcome = response.into_success();
        for alias in &index.aliases {
            let is_kept = self.plan.only_absent && cluster.has_name(index.space, alias).await?;
            if outcome.is_ok() && !is_kept {
                outcome =
                    cluster.set_alias(alias, index).await.with_context(context)?.into_success();
            }
        }
        match outcome {
            Ok(_) => self.count.written += 1,
            Err(error) if error.is_temporary() => return Err(error).with_context(context),
            Err(error) => self.left_out.push(indexes::left_out(index.space, &index.name, error)),
        }
        Ok(())
    }
}
