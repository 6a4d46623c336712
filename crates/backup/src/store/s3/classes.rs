//! Finds the objects of a listing whose storage class may lock them. S3 lists the class of each
//! object, but `object_store` drops it. So its HTTP client gets a wrapper that reads the response.

use super::{BROKEN_LISTING, element};
use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use std::collections::BTreeSet;
use std::io;

/// The last parts of the keys of such objects, as an extension of the response to a listing.
#[derive(Clone, Debug)]
pub(super) struct ColdNames(pub(super) BTreeSet<String>);

#[derive(Debug)]
pub(super) struct Connector;

#[derive(Debug)]
struct Service(HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service(ReqwestConnector::default().connect(options)?)))
    }
}

impl HttpService for Service {
    fn call<'a: 'f, 'f>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'f, Result<HttpResponse, HttpError>> {
        Box::pin(async move {
            let query = request.uri().query().unwrap_or_default();
            let is_listing = query.split('&').any(|pair| pair == "list-type=2");
            let response = self.0.execute(request).await?;
            if !is_listing || !response.status().is_success() {
                return Ok(response);
            }
            let (mut parts, body) = response.into_parts();
            let body = body.bytes().await.map_err(broken_off)?;
            parts.extensions.insert(cold_names(&String::from_utf8_lossy(&body)));
            Ok(HttpResponse::from_parts(parts, body.into()))
        })
    }
}

fn broken_off(error: HttpError) -> HttpError {
    let cause = io::Error::other(format!("incomplete {BROKEN_LISTING}: {error}"));
    HttpError::new(HttpErrorKind::Decode, cause)
}

/// The names of an archive's files need no escapes in XML, unlike its prefix.
fn cold_names(listing: &str) -> ColdNames {
    let objects = listing.split("<Contents>");
    let cold = objects.filter(|object| element(object, "StorageClass").is_some_and(is_cold));
    let names = cold.filter_map(|object| element(object, "Key")?.rsplit('/').next());
    ColdNames(names.map(str::to_owned).collect())
}

/// Other stores have classes such as `ARCHIVE` and `ColdArchive`.
fn is_cold(class: &str) -> bool {
    let class = class.to_ascii_uppercase();
    class == "GLACIER" || class.contains("ARCHIVE")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_classes_that_need_a_restore_are_cold() {
        let classes = ["STANDARD", "GLACIER", "GLACIER_IR", "DEEP_ARCHIVE", "ColdArchive"];
        let object = |class| {
            format!(
                "<Contents><Key>a&amp;b/log/{class}</Key><StorageClass>{class}</StorageClass>\
                 </Contents><Contents><Key>log/without-class</Key></Contents>"
            )
        };
        let ColdNames(names) = cold_names(&classes.map(object).concat());
        assert_eq!(Vec::from_iter(names), ["ColdArchive", "DEEP_ARCHIVE", "GLACIER"]);
    }
}
