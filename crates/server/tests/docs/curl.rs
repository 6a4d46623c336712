//! Parses the `curl` commands of a document, so that the test does not need curl.

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CurlCommand {
    pub(crate) method: String,
    /// Path and query, after `$E`.
    pub(crate) target: String,
    pub(crate) headers: Vec<String>,
    pub(crate) body: String,
    /// The expected status, from the comment.
    pub(crate) status: u16,
}

/// Finds the commands in indented blocks.
pub(crate) fn curl_commands(document: &str) -> Vec<CurlCommand> {
    let mut commands: Vec<String> = Vec::new();
    for line in document.lines() {
        let Some(code) = line.strip_prefix("    ") else { continue };
        match commands.last_mut() {
            // The command continues inside quotes.
            Some(open) if open.matches('\'').count() % 2 == 1 => *open += &format!("\n{code}"),
            _ if code.starts_with("curl ") => commands.push(code.to_owned()),
            _ => {}
        }
    }
    commands.iter().map(|command| parse(command)).collect()
}

fn parse(command: &str) -> CurlCommand {
    let (command, status) =
        command.rsplit_once(" # ").unwrap_or_else(|| panic!("no status after {command}"));
    let status = status
        .split(' ')
        .next()
        .and_then(|status| status.parse().ok())
        .unwrap_or_else(|| panic!("invalid status after {command}"));
    let mut line = CurlCommand {
        method: String::new(),
        target: String::new(),
        headers: Vec::new(),
        body: String::new(),
        status,
    };
    let mut words = words(command).into_iter().skip(1);
    let (mut method, mut default) = (None, "GET");
    while let Some(word) = words.next() {
        let mut argument =
            || words.next().unwrap_or_else(|| panic!("{word} needs an argument: {command}"));
        match word.as_str() {
            "-i" | "-N" | "-s" => {}
            "-I" => default = "HEAD",
            "-X" => method = Some(argument()),
            "-H" => line.headers.push(argument()),
            "-d" | "--data-binary" => (line.body, default) = (argument(), "POST"),
            target => {
                let target = target
                    .strip_prefix("$E")
                    .unwrap_or_else(|| panic!("invalid target {target} in {command}"));
                assert!(line.target.is_empty(), "two targets: {command}");
                line.target = target.to_owned();
            }
        }
    }
    line.method = method.unwrap_or_else(|| default.to_owned());
    line
}

/// Splits a command into words, as a shell does.
fn words(command: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for c in command.chars() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, ' ' | '\n') => words.extend(word.take()),
            (None, '?' | '&' | ';' | '*' | '(') => panic!("{c:?} must be quoted: {command}"),
            _ => word.get_or_insert_default().push(c),
        }
    }
    assert_eq!(quote, None, "missing quote in {command}");
    words.extend(word);
    words
}
