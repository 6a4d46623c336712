//! Issues and renews the certificate of a running node, and reloads that of the user.

use super::local_access::LocalAccess;
use flotilla_config::CertificateFiles;
use flotilla_gateway::requests;
use flotilla_network::tls::{Certificate, TlsError, new_authority, to_pem};
use flotilla_protocol::access::Authority;
use flotilla_protocol::admin::{AdminAction, AdminRequest};
use flotilla_runtime::handle::NodeHandle;
use flotilla_types::{ClusterId, Timestamp};
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How often a node checks whether its certificate is valid or has changed, and whether clients
/// have certificates.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Until the node has its first certificate.
const FIRST_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const AUTHORITY_TIME_MAX: Duration = Duration::from_secs(5);

/// The certificate that the node issues for itself.
struct OwnCertificate {
    certificate: Certificate,
    names: Vec<String>,
    lifetime: Duration,
    issued: Option<Issued>,
}

struct Issued {
    by: Authority,
    /// It is renewed when a clock leaves this period.
    period: Range<SystemTime>,
}

/// Keeps the node's certificates valid. Creates the cluster's authority if there is none.
pub(super) async fn maintain(
    handle: NodeHandle,
    certificate: Certificate,
    names: Vec<String>,
    lifetime: Duration,
    files: Option<CertificateFiles>,
    mut local_access: Option<LocalAccess>,
) {
    let mut own =
        OwnCertificate { certificate: certificate.clone(), names, lifetime, issued: None };
    let cluster = handle.read_control(|control| control.cluster);
    let mut last_error = None;
    loop {
        certificate.set_asks_clients(has_client_certificates(&handle));
        let authorities = handle.read_control(|control| control.authorities.clone());
        let renewed = match authorities.first() {
            Some(authority) => own.renew_if_due(authority, cluster, read_clocks(&handle)),
            None => {
                propose_authority(&handle, cluster).await;
                Ok(())
            }
        };
        if own.issued.is_some()
            && let Some(access) = &mut local_access
        {
            access.set_authorities(&to_pem(&authorities));
        }
        let loaded = files.as_ref().map_or(Ok(()), |files| certificate.load(files));
        let error = renewed.and(loaded).err().map(|error| error.to_string());
        if error != last_error
            && let Some(error) = &error
        {
            tracing::error!("{error}: HTTPS continues with the last certificate, if there is one");
        }
        last_error = error;
        let interval = if own.issued.is_some() { CHECK_INTERVAL } else { FIRST_CHECK_INTERVAL };
        tokio::time::sleep(interval).await;
    }
}

impl OwnCertificate {
    fn renew_if_due(
        &mut self,
        authority: &Authority,
        cluster: ClusterId,
        clocks: [SystemTime; 2],
    ) -> Result<(), TlsError> {
        if let Some(issued) = &self.issued
            && issued.by == *authority
            && clocks.iter().all(|now| issued.period.contains(now))
        {
            return Ok(());
        }
        let period =
            self.certificate.issue(authority, cluster, &self.names, clocks, self.lifetime)?;
        self.issued = Some(Issued { by: authority.clone(), period });
        Ok(())
    }
}

fn has_client_certificates(handle: &NodeHandle) -> bool {
    handle.read_control(|control| control.users.values().any(|user| user.has_certificate))
}

/// The clocks of this machine and of the cluster. Either may be wrong.
fn read_clocks(handle: &NodeHandle) -> [SystemTime; 2] {
    let here = SystemTime::now();
    match handle.cluster_time() {
        Timestamp(0) => [here, here],
        Timestamp(ms) => [here, UNIX_EPOCH + Duration::from_millis(ms)],
    }
}

/// After a failure, the next check tries again.
async fn propose_authority(handle: &NodeHandle, cluster: ClusterId) {
    let Ok(authority) = new_authority(cluster) else { return };
    let action = AdminAction::AddAuthority { authority, is_successor: false };
    let request = AdminRequest { action, dry_run: false, token: None };
    let _ = requests::admin(request).send(handle, AUTHORITY_TIME_MAX).await;
}
