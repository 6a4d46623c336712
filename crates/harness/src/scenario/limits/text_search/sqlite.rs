//! SQLite with FTS5, in a process of its shell. Its index has no stems.

use super::corpus::Document;
use super::queries::{Output, Query};
use super::stores::{Found, PAGE};
use anyhow::{Context, bail};
use flotilla_local_cluster::spawn_bound;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

const END: &str = "end of the output";
const TRANSACTION_STATEMENTS: usize = 1_000;
const SCHEMA: &str = r#"
PRAGMA journal_mode = WAL;
PRAGMA cache_size = -131072;
CREATE TABLE documents(id INTEGER PRIMARY KEY, name, title, body, section, priority, size,
    longitude, latitude);
CREATE INDEX by_name ON documents(name);
CREATE INDEX by_section ON documents(section);
CREATE INDEX by_priority ON documents(priority);
CREATE INDEX by_size ON documents(size);
CREATE INDEX by_place ON documents(latitude, longitude);
CREATE VIRTUAL TABLE texts USING fts5(name, title, body, content = documents, content_rowid = id,
    tokenize = "unicode61 remove_diacritics 0 tokenchars '_'");
CREATE TRIGGER inserted AFTER INSERT ON documents BEGIN
    INSERT INTO texts(rowid, name, title, body) VALUES (new.id, new.name, new.title, new.body);
END;
CREATE TRIGGER deleted AFTER DELETE ON documents BEGIN
    INSERT INTO texts(texts, rowid, name, title, body)
        VALUES ('delete', old.id, old.name, old.title, old.body);
END;
-- Otherwise REPLACE would not run the second trigger.
PRAGMA recursive_triggers = ON;"#;

/// Killed when dropped. Its calls block.
pub(super) struct Sqlite {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Sqlite {
    pub(super) fn start(file: &Path) -> anyhow::Result<Sqlite> {
        let mut command = Command::new("sqlite3");
        command.args(["-batch", "-bail", "-init", "/dev/null"]).arg(file);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = spawn_bound(&mut command)
            .context("starting sqlite3: install it, or pass --no-sqlite")?;
        let output = BufReader::new(process.stdout.take().expect("it is piped"));
        let mut sqlite = Sqlite { process, output };
        sqlite.run(SCHEMA)?;
        Ok(sqlite)
    }

    pub(super) fn process_id(&self) -> u32 {
        self.process.id()
    }

    /// Returns the lines of the output.
    pub(super) fn run(&mut self, statements: &str) -> anyhow::Result<Vec<String>> {
        let input = self.process.stdin.as_mut().expect("it is piped");
        input.write_all(format!("{statements}\n.print {END}\n").as_bytes())?;
        let mut lines = Vec::new();
        for line in (&mut self.output).lines() {
            match line? {
                line if line == END => return Ok(lines),
                line => lines.push(line),
            }
        }
        bail!("sqlite3 ended after an error")
    }

    pub(super) fn write(
        &mut self,
        count: u64,
        statement: impl Fn(u64) -> String,
    ) -> anyhow::Result<()> {
        for first in (0..count).step_by(TRANSACTION_STATEMENTS) {
            let batch: String =
                (first..count).take(TRANSACTION_STATEMENTS).map(&statement).collect();
            self.run(&format!("BEGIN;\n{batch}COMMIT;"))?;
        }
        Ok(())
    }

    pub(super) fn search(&mut self, query: &Query) -> anyhow::Result<Found> {
        let lines = self.run(&select(query))?;
        let (total, page) = lines.split_first().context("SQLite returned no count")?;
        Ok(Found { total: total.parse()?, results: page.len() as u64 })
    }
}

impl Drop for Sqlite {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(super) fn replace(document: &Document) -> String {
    let Document { number, name, title, body, section, priority, size, place } = document;
    let texts =
        [name.as_str(), title, body, section, priority].map(|text| text.replace('\'', "''"));
    format!(
        "REPLACE INTO documents VALUES ({number}, '{}', {size}, {}, {});\n",
        texts.join("', '"),
        place.longitude,
        place.latitude
    )
}

pub(super) fn delete(number: u64) -> String {
    format!("DELETE FROM documents WHERE id = {number};\n")
}

/// The total, and the page. Only the page reads whole documents.
fn select(query: &Query) -> String {
    let condition = &query.condition;
    // `CROSS JOIN` keeps the planner from running the full-text query once for each row.
    let joined = |fts, sql| {
        format!(
            "texts CROSS JOIN documents ON id = texts.rowid WHERE texts MATCH '{fts}' AND {sql}"
        )
    };
    let (id, matches) = match (&condition.fts, &condition.sql) {
        (Some(fts), Some(sql)) => ("id", joined(fts, sql.as_str())),
        (Some(fts), None) => ("rowid", format!("texts WHERE texts MATCH '{fts}'")),
        (None, Some(sql)) => ("id", format!("documents WHERE {sql}")),
        (None, None) => ("id", "documents".to_owned()),
    };
    let count = format!("SELECT count(*) FROM {matches};");
    let ids = match (query.output, &condition.fts) {
        (Output::Count, _) => return count,
        (Output::Facet(field), fts) => {
            let matches = fts.as_ref().map_or(matches, |fts| joined(fts, "TRUE"));
            return format!(
                "SELECT count(*) FROM {matches} GROUP BY {field} ORDER BY 1 DESC LIMIT 1;"
            );
        }
        (Output::Best, Some(_)) => format!("{id} FROM {matches} ORDER BY bm25(texts)"),
        (Output::Best, None) => format!("id FROM {matches}"),
        (Output::Sorted(field), Some(fts)) => {
            let matches = joined(fts, condition.sql.as_deref().unwrap_or("TRUE"));
            format!("id FROM {matches} ORDER BY documents.{field} DESC")
        }
        (Output::Sorted(field), None) => format!("id FROM {matches} ORDER BY {field} DESC"),
    };
    format!("{count} SELECT * FROM documents WHERE id IN (SELECT {ids} LIMIT {PAGE});")
}
