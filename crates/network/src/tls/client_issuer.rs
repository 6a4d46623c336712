//! Client certificates that count because of their authority and their name. Unlike a pinned key,
//! they work only while they are valid.

use flotilla_protocol::access::TokenHash;
use flotilla_protocol::user::Issuer;
use rustls::pki_types::{CertificateDer, UnixTime};
use sha2::{Digest, Sha256};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

/// Limits the signatures that a stranger can make a node verify.
const INTERMEDIATES_MAX: usize = 4;
/// The object identifier 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];

/// Stands for the issuer wherever a token would.
pub fn hash_of_issuer(issuer: &Issuer) -> TokenHash {
    // Neither a token nor a public key begins like this.
    let mut hash = Sha256::new_with_prefix(b"issuer\0");
    for authority in &issuer.authorities {
        hash.update(Sha256::digest(authority));
    }
    TokenHash(hash.chain_update(&issuer.name).finalize().into())
}

pub fn is_authority(certificate: &CertificateDer<'_>) -> bool {
    anchor_from_trusted_cert(certificate).is_ok()
}

/// The first issuer that vouches for the chain of a client.
pub(super) fn find<'a>(
    chain: &[CertificateDer<'_>],
    mut issuers: impl Iterator<Item = &'a Issuer>,
    now: UnixTime,
) -> Option<&'a Issuer> {
    let (own, intermediates) = chain.split_first()?;
    let intermediates = &intermediates[..intermediates.len().min(INTERMEDIATES_MAX)];
    let own = EndEntityCert::try_from(own).ok()?;
    let alternative_names = own.valid_dns_names().chain(own.valid_uri_names());
    let names: Vec<&str> = alternative_names.chain(common_name(own.subject())).collect();
    let algorithms = super::provider().signature_verification_algorithms.all;
    issuers.find(|issuer| {
        if !names.contains(&issuer.name.as_str()) {
            return false;
        }
        let authorities =
            Vec::from_iter(issuer.authorities.iter().map(|der| CertificateDer::from(&der[..])));
        let anchors =
            Vec::from_iter(authorities.iter().filter_map(|der| anchor_from_trusted_cert(der).ok()));
        let usage = KeyUsage::client_auth();
        own.verify_for_usage(algorithms, &anchors, intermediates, now, usage, None, None).is_ok()
    })
}

/// A subject is a list of sets of attributes, each with a type and a value. `None` unless it has
/// exactly one common name.
fn common_name(subject: &[u8]) -> Option<&str> {
    let mut names = elements(subject).flat_map(elements).filter_map(|attribute| {
        let mut parts = elements(attribute);
        (parts.next()? == COMMON_NAME).then(|| parts.next()).flatten()
    });
    let name = names.next().filter(|_| names.next().is_none())?;
    str::from_utf8(name).ok()
}

/// The contents of consecutive elements in DER.
fn elements(mut der: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = match der {
            [_, length @ ..=0x7f, rest @ ..] | [_, 0x81, length, rest @ ..] => {
                (u16::from(*length), rest)
            }
            [_, 0x82, high, low, rest @ ..] => (u16::from_be_bytes([*high, *low]), rest),
            _ => return None,
        };
        let content;
        (content, der) = rest.split_at_checked(length.into())?;
        Some(content)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose,
        IsCa, KeyPair, date_time_ymd,
    };
    use std::time::Duration;

    fn authority() -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    #[test]
    fn certificate_needs_the_authority_the_name_the_date_and_the_purpose() {
        let [own, other] = [authority(), authority()];
        let issue = |by, purpose| {
            let mut params = CertificateParams::new(["shop.example.com".to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, "shop");
            params.distinguished_name.push(DnType::OrganizationName, "admin".repeat(60));
            params.extended_key_usages = vec![purpose];
            params.not_after = date_time_ymd(2000, 1, 1);
            params.signed_by(&KeyPair::generate().unwrap(), by).unwrap().der().clone()
        };
        let accepts = |certificate: &CertificateDer<'_>, name: &str, year: u64| {
            let issuer = Issuer { authorities: vec![own.der().to_vec().into()], name: name.into() };
            let now = UnixTime::since_unix_epoch(Duration::from_hours((year - 1970) * 365 * 24));
            find(std::slice::from_ref(certificate), [&issuer].into_iter(), now).is_some()
        };
        let valid = issue(&own, ExtendedKeyUsagePurpose::ClientAuth);
        assert!(accepts(&valid, "shop", 1999) && accepts(&valid, "shop.example.com", 1999));
        assert!(!accepts(&valid, "shop", 2001) && !accepts(&valid, "admin", 1999));
        assert!(!accepts(&issue(&other, ExtendedKeyUsagePurpose::ClientAuth), "shop", 1999));
        assert!(!accepts(&issue(&own, ExtendedKeyUsagePurpose::ServerAuth), "shop", 1999));
    }
}
