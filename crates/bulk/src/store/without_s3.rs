//! Replaces `s3` in builds without that feature. No value of its type exists.

use anyhow::Result;
use bytes::Bytes;

pub(crate) struct S3(std::convert::Infallible);

impl S3 {
    pub(crate) fn open(_: &str) -> Result<S3> {
        anyhow::bail!("this build has no S3")
    }
    pub(crate) fn download(path: &str) -> Result<(std::io::Empty, u64)> {
        match S3::open(path)?.0 {}
    }
    pub(crate) fn omit_conditions(&mut self) {
        match self.0 {}
    }
    pub(crate) async fn list(&self, _: &str) -> Result<Vec<String>> {
        match self.0 {}
    }
    pub(crate) async fn read(&self, _: &str, _: Option<u64>) -> Result<Option<Bytes>> {
        match self.0 {}
    }
    pub(crate) async fn create(&self, _: &str, _: Bytes) -> Result<bool> {
        match self.0 {}
    }
    pub(crate) async fn delete(&self, _: &str) -> Result<()> {
        match self.0 {}
    }
    pub(crate) async fn size(&self) -> Result<Option<u64>> {
        match self.0 {}
    }
    pub(crate) async fn upload(&self) -> Result<S3> {
        match self.0 {}
    }
    pub(crate) async fn write(&mut self, _: Bytes) -> Result<()> {
        match self.0 {}
    }
    pub(crate) async fn complete(&mut self) -> Result<()> {
        match self.0 {}
    }
    pub(crate) async fn abort(self) {
        match self.0 {}
    }
}
