//! Combines the URL of `--from` with the other flags and the environment.

use super::ImportArgs;
use flotilla_client::{Authorities, key_files};
use flotilla_redis_source::{Address, SentinelOptions};

/// `redis-cli` reads it too.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
/// Those of Debian, Red Hat, SUSE and Alpine.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

pub(super) fn address_of(args: &ImportArgs, url: &str) -> Result<Address, String> {
    let mut address: Address = url.parse().map_err(|error| format!("invalid --from: {error}"))?;
    if args.db.is_some() && address.database.is_none() {
        return Err("with --db, name one database of Redis, as in redis://HOST/3".to_owned());
    }
    if args.from_ca.is_some() && !address.is_tls {
        return Err("--from-ca needs a URL that starts with rediss://".to_owned());
    }
    if args.from_cert.is_some() && !address.is_tls {
        return Err("--from-cert needs a URL that starts with rediss://".to_owned());
    }
    if address.password.is_none() {
        address.password = std::env::var(PASSWORD_VARIABLE).ok().filter(|text| !text.is_empty());
    }
    if address.is_tls {
        let read = |path| Authorities::from_pem(&std::fs::read(path).ok()?).ok();
        address.authorities =
            args.from_ca.clone().or_else(|| SYSTEM_AUTHORITIES.into_iter().find_map(read));
    }
    if let (Some(certificate), Some(key)) = (&args.from_cert, &args.from_key)
        && let Some(authorities) = address.authorities.take()
    {
        let read = |flag, path| {
            key_files::read(flag, path).map_err(|error| format!("cannot read {flag}: {error}"))
        };
        let identified = authorities
            .with_identity(&read("--from-cert", certificate)?, &read("--from-key", key)?)
            .map_err(|error| format!("invalid --from-cert or --from-key: {error}"))?;
        address.authorities = Some(identified);
    }
    Ok(address)
}

pub(super) fn sentinel(args: &ImportArgs) -> SentinelOptions {
    SentinelOptions {
        master_name: args.from_master.clone(),
        password: args.from_sentinel_password.clone(),
    }
}
