//! The files of the dashboard. They are part of the binary and load nothing from the internet.

use crate::response::Response;
use flotilla_api::{ErrorCode, Problem};
use hyper::StatusCode;

/// The page loads only its own files, so names of keys and nodes cannot become code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors \
                      'none'";
const SCRIPT_TYPE: &str = "text/javascript; charset=utf-8";

macro_rules! modules {
    ($($name:literal),*) => {
        &[$(($name, include_str!(concat!("../dashboard/modules/", $name)))),*]
    };
}

/// The names and texts of the files that the script imports.
const MODULES: &[(&str, &str)] = modules![
    "bytes-field.js",
    "bytes.js",
    "changes.js",
    "charts.js",
    "data-state.js",
    "data.js",
    "elements.js",
    "format.js",
    "health.js",
    "indexes.js",
    "json.js",
    "key-form.js",
    "key-list.js",
    "key-writes.js",
    "login.js",
    "moves.js",
    "nodes.js",
    "overview.js",
    "pages.js",
    "requests.js",
    "search.js",
    "shards.js",
    "state.js",
    "values.js"
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DashboardFile<'a> {
    Page,
    Script,
    Module(&'a str),
    Style,
}

impl DashboardFile<'_> {
    pub(super) fn response(self) -> Result<Response, Problem> {
        let (content_type, text) = match self {
            DashboardFile::Page => {
                ("text/html; charset=utf-8", include_str!("../dashboard/index.html"))
            }
            DashboardFile::Script => (SCRIPT_TYPE, include_str!("../dashboard/dashboard.js")),
            DashboardFile::Module(name) => {
                let module = MODULES.iter().find(|(own, _)| *own == name);
                let absent =
                    || Problem::new(ErrorCode::NoRoute, "the dashboard has no such module");
                (SCRIPT_TYPE, module.ok_or_else(absent)?.1)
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
        Ok(Response { headers, ..Response::new(StatusCode::OK, content_type, text) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn exactly_the_imported_modules_are_served() {
        let script = include_str!("../dashboard/dashboard.js");
        let texts = MODULES.iter().map(|(_, text)| *text).chain([script]);
        let imports = texts.flat_map(str::lines).filter(|line| line.starts_with("import "));
        let imported = imports.filter_map(|line| line.strip_suffix("\";")?.rsplit('/').next());
        assert_eq!(BTreeSet::from_iter(imported), MODULES.iter().map(|(name, _)| *name).collect());
    }
}
