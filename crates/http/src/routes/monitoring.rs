//! `GET /livez`, `/readyz`, `/ca.pem` and `/metrics`.

use crate::HttpServer;
use crate::request::HttpRequest;
use crate::response::Response;
use flotilla_api::{ErrorCode, Problem};
use flotilla_host::metrics::{CONTENT_TYPE, Exposition, Sample};
use flotilla_listener::audit::AuditLog;
use hyper::StatusCode;

pub(super) fn livez() -> Response {
    Response::new(StatusCode::OK, "text/plain; charset=utf-8", "ok\n")
}

pub(super) fn readyz(server: &HttpServer) -> Result<Response, Problem> {
    server.backend.ready().map_err(|missing| Problem::new(ErrorCode::NotReady, missing))?;
    Ok(livez())
}

/// `GET /ca.pem`
pub(super) fn authorities(server: &HttpServer) -> Result<Response, Problem> {
    let missing = || {
        Problem::new(
            ErrorCode::NotReady,
            "the cluster has no certificate authority yet: try again shortly",
        )
    };
    Ok(Response::new(
        StatusCode::OK,
        "application/x-pem-file",
        server.backend.authorities().ok_or_else(missing)?,
    ))
}

pub(super) async fn metrics(request: &HttpRequest<'_>) -> Response {
    let server = request.server;
    let mut exposition = Exposition::default();
    server.shared.metrics.sum().write(&mut exposition, &server.options.redis_metrics.sum());
    let dropped = server.options.audit.as_ref().map_or(0, AuditLog::dropped);
    exposition.sample(&Sample::counter(
        "flotilla_audit_lines_dropped_total",
        "Lines of the audit log that could not be written.",
        dropped,
    ));
    exposition.sample(&Sample::counter(
        "flotilla_log_lines_dropped_total",
        "Log lines that standard error did not accept.",
        flotilla_host::output::dropped_lines(),
    ));
    exposition.sample(&Sample::gauge(
        "flotilla_plain_clients_allowed",
        "1 if clients on the network may connect without TLS.",
        u64::from(server.options.has_plain_network_listener),
    ));
    exposition.sample(&Sample::gauge(
        "flotilla_connections_free",
        "Further connections of clients that this node would accept.",
        server.options.connections_max.saturating_sub(server.admission.connections()) as u64,
    ));
    write_settings(&mut exposition, server);
    server.options.old_tokens.write_metrics(&mut exposition);
    if server.backend.starting().is_none() {
        super::databases::write_metrics(&mut exposition, request);
        super::indexes::metrics::write(&mut exposition, request).await;
    }
    let text = exposition.into_text() + &server.backend.metrics().await;
    Response::new(StatusCode::OK, CONTENT_TYPE, text)
}

fn write_settings(exposition: &mut Exposition, server: &HttpServer) {
    let options = &server.options;
    let mut write = |name: &str, value: &str| {
        let sample =
            Sample::gauge("flotilla_setting_info", "A setting that `flotilla doctor` checks.", 1);
        exposition.sample(&Sample { labels: &[("name", name), ("value", value)], ..sample });
    };
    for (name, value) in options.reported_settings.get().into_iter().flatten() {
        write(name, value);
    }
    if server.backend.starting().is_none() && !options.first_users.is_empty() {
        for user in options.first_users.outdated(&server.backend.users()) {
            write("outdated-first-user", user);
        }
    }
}
