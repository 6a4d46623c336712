//! The files of the dashboard. They are part of the binary and load nothing from the internet.

use crate::response::Response;
use hyper::StatusCode;

/// The page loads only its own two files, so names of keys and nodes cannot become code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors \
                      'none'";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DashboardFile {
    Page,
    Script,
    Style,
}

impl DashboardFile {
    pub(super) fn response(self) -> Response {
        let (content_type, text) = match self {
            DashboardFile::Page => {
                ("text/html; charset=utf-8", include_str!("../dashboard/index.html"))
            }
            DashboardFile::Script => {
                ("text/javascript; charset=utf-8", include_str!("../dashboard/dashboard.js"))
            }
            DashboardFile::Style => {
                ("text/css; charset=utf-8", include_str!("../dashboard/style.css"))
            }
        };
        let headers: &[_] = &[
            ("content-security-policy", POLICY),
            ("x-content-type-options", "nosniff"),
            // The files of two versions must not be mixed.
            ("cache-control", "no-cache"),
        ];
        Response { headers, ..Response::new(StatusCode::OK, content_type, text) }
    }
}
