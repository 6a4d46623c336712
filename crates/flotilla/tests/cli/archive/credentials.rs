//! Credentials for S3: web identity works, and no message has a secret.

use super::PROD;
use super::mock_s3::{Action, MockS3};
use super::site::{Site, stop};
use crate::wait_for;
use std::fs;
use std::sync::Arc;

const ROLE: &str = "arn:aws:iam::000000000000:role/backup";
const IDENTITY: &str = "hidden-identity";

/// Replaces the static keys. Returns the token service.
fn use_web_identity(site: &mut Site) -> Arc<MockS3> {
    let (service, certificate) = MockS3::start_with_tls();
    fs::write(site.path("service.pem"), certificate).expect("space");
    fs::write(site.path("identity"), IDENTITY).expect("space");
    site.variables.extend([
        ("AWS_ENDPOINT_URL_STS", format!("https://{}", service.address)),
        ("AWS_ROLE_ARN", ROLE.to_owned()),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", site.path("identity")),
        ("SSL_CERT_FILE", site.path("service.pem")),
    ]);
    site.variables.remove("AWS_ACCESS_KEY_ID");
    site.variables.remove("AWS_SECRET_ACCESS_KEY");
    service
}

fn assert_refusals_hide_secrets(site: &Site, server: &MockS3) {
    for (action, reason) in
        [(Action::Refuse(403, "AccessDenied"), "AccessDenied"), (Action::Echo, "400")]
    {
        server.set_rule(move |_| action);
        for command in ["backup", "backup --follow", "restore", "restore --dry-run"] {
            let errors = site.fail(&format!("{command} {PROD}"), reason);
            assert!(!errors.contains("hidden"), "{errors}");
        }
        let standby = site.follow(&format!("restore --follow {PROD}"));
        let errors = wait_for("a warning", || {
            Some(standby.errors()).filter(|text| text.contains(reason) && text.ends_with('\n'))
        });
        assert!(!errors.contains("hidden"), "{errors}");
    }
}

#[test]
fn web_identity_is_exchanged_once_for_the_keys_of_its_role() {
    let s3 = MockS3::start();
    let mut site = Site::small().with_s3(s3.address);
    let service = use_web_identity(&mut site);
    site.succeed("put k v");
    stop(&mut site.back_up(PROD));
    let [exchange] = service.take_requests().try_into().expect("one request");
    assert_eq!(exchange.query["RoleArn"], ROLE);
    assert_eq!(exchange.query["WebIdentityToken"], IDENTITY);
    site.assert_restored_by(PROD);
    for request in s3.take_requests() {
        assert!(request.header("authorization").unwrap().contains("Credential=role-id/"));
        assert_eq!(request.header("x-amz-security-token"), Some("hidden-role-session"));
    }
}

#[test]
fn errors_that_quote_the_request_print_no_secret() {
    let s3 = MockS3::start();
    let mut site = Site::small().with_s3(s3.address);
    site.variables.insert("AWS_SESSION_TOKEN", "hidden-session".to_owned());
    assert_refusals_hide_secrets(&site, &s3);
    assert_eq!(s3.take_requests()[0].header("x-amz-security-token"), Some("hidden-session"));

    site.variables.remove("AWS_SESSION_TOKEN");
    let service = use_web_identity(&mut site);
    assert_refusals_hide_secrets(&site, &s3);
    assert_refusals_hide_secrets(&site, &service);
}
