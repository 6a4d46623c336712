//! Copies the libraries of functions: before the keys, so that a refusal comes early, and again at
//! the end, because tracking does not report them.

use super::Migration;
use crate::import::{Import, Kind, Put};
use anyhow::Context;
use flotilla_api::http::encode_segment;
use flotilla_client::{Method, Request, Retry};

impl Migration<'_> {
    pub(super) async fn copy_libraries(&mut self) -> anyhow::Result<()> {
        if self.args.skip_functions {
            return Ok(());
        }
        let copied = self.copy_changed_libraries().await;
        copied.context("cannot copy the functions (--skip-functions leaves them out)")
    }

    async fn copy_changed_libraries(&mut self) -> anyhow::Result<()> {
        let present = self.copier.source.libraries().await?;
        if self.args.follow {
            // First, because a function may have moved to another library.
            for (name, code) in &self.libraries {
                if present.get(name) != Some(code) {
                    self.delete_library(name).await?;
                }
            }
        }
        // The summary counts only keys.
        let mut import = Import::new(self.args.plan(), 0);
        for (name, code) in &present {
            if self.libraries.get(name) != Some(code) {
                let kind = Kind::Library;
                let put = Put { key: name.to_vec(), kind, value: code.to_vec(), ..Put::default() };
                import.write(put).await?;
            }
        }
        self.libraries = present;
        import.finish().await
    }

    async fn delete_library(&self, name: &[u8]) -> anyhow::Result<()> {
        let request =
            Request::new(Method::DELETE, format!("/v1/functions/{}", encode_segment(name)));
        let client = self.args.target.client();
        let response = Retry::new(self.args.retry_for).send(&client, &request).await?;
        if response.status != 404 {
            response.into_success()?;
        }
        Ok(())
    }
}
