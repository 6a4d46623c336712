//! Loads a library of functions. A repeated put is harmless, because it has the same code.

use super::{Import, Put};
use anyhow::Context;
use flotilla_api::http::encode_segment;
use flotilla_api::printable::escape;
use flotilla_client::{Method, Request, Retry};

impl Import {
    pub(super) async fn write_library(&mut self, put: Put) -> anyhow::Result<()> {
        let Put { key: name, value: code, .. } = put;
        let may_replace = !self.plan.only_absent;
        let path = format!("/v1/functions/{}?replace={may_replace}", encode_segment(&name));
        let request = Request::new(Method::PUT, path).body(code);
        let context = || format!("cannot load the library \"{}\"", escape(&name));
        let sent = Retry::new(self.plan.retry_for).send(&self.plan.client(), &request).await;
        let response = sent.with_context(context)?;
        if response.status == 412 {
            self.count.skipped += 1;
        } else {
            response.into_success().with_context(context)?;
            self.count.written += 1;
        }
        Ok(())
    }
}
