//! Issues and renews the certificate of a running node, and reloads that of the user.

use super::local_access::LocalAccess;
use crate::config::CertificateFiles;
use crate::runtime::handle::NodeHandle;
use crate::tls::{Certificate, new_authority, to_pem};
use flotilla_node::protocol::admin::{AdminAction, AdminRequest};
use flotilla_node::protocol::request::Request;
use flotilla_types::Timestamp;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How often a node checks whether its certificate is valid or has changed, and whether clients
/// have certificates.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const AUTHORITY_TIME_MAX: Duration = Duration::from_secs(5);

/// Keeps the node's certificates valid. Creates the cluster's authority if there is none.
pub(crate) async fn maintain(
    handle: NodeHandle,
    certificate: Certificate,
    (names, lifetime): (Vec<String>, Duration),
    files: Option<CertificateFiles>,
    mut local_access: Option<LocalAccess>,
) {
    let (mut issued, mut last_error) = (None, String::new());
    loop {
        let (authorities, cluster, has_clients, time) = handle.with_node(|node| {
            let control = node.control();
            (
                control.authorities.clone(),
                control.cluster,
                control.users.values().any(|user| user.has_certificate),
                node.view().time(),
            )
        });
        // Either clock may be wrong: this machine's, or the cluster's.
        let here = SystemTime::now();
        let clocks = [
            here,
            if time == Timestamp(0) { here } else { UNIX_EPOCH + Duration::from_millis(time.0) },
        ];
        certificate.set_asks_clients(has_clients);
        if authorities.is_empty()
            && let Ok(authority) = new_authority(cluster)
        {
            let request = AdminRequest {
                action: AdminAction::AddAuthority { authority, is_successor: false },
                dry_run: false,
                token: None,
            };
            handle.request(Request::Admin(request), None, AUTHORITY_TIME_MAX).await;
        }
        let own = match (authorities.first(), &issued) {
            (Some(authority), Some((of, valid)))
                if of == authority && clocks.iter().all(|now| Range::contains(valid, now)) =>
            {
                Ok(())
            }
            (Some(authority), _) => certificate
                .issue(authority, cluster, &names, clocks, lifetime)
                .map(|valid| issued = Some((authority.clone(), valid))),
            (None, _) => Ok(()),
        };
        if let (Some(access), Some(_)) = (&mut local_access, &issued) {
            access.set_authorities(&to_pem(&authorities));
        }
        let users = files.as_ref().map_or(Ok(()), |files| certificate.load(files));
        let error = own.and(users).err().map(|error| error.to_string()).unwrap_or_default();
        if error != last_error && !error.is_empty() {
            tracing::error!("{error}: HTTPS continues with the last certificate, if there is one");
        }
        last_error = error;
        tokio::time::sleep(if issued.is_some() {
            CHECK_INTERVAL
        } else {
            Duration::from_millis(200)
        })
        .await;
    }
}
