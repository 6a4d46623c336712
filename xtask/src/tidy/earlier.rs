//! Keeps the knowledge of old format levels and releases in few places (decision 31).

/// The two places for old data, and the decoders and messages that must stay beside their types.
const PLACES: &[&str] = &[
    "crates/server/src/earlier/",
    "crates/state-machine/src/apply/earlier.rs",
    // Stored control states and commands.
    "crates/control/src/inventory.rs",
    "crates/control/src/row.rs",
    "crates/control/src/state.rs",
    // The files of release 0.1, and the messages about their conversion.
    "crates/flotilla/src/commands/check.rs",
    "crates/host/src/data_dir/",
    "crates/server/src/startup/boot/",
    "crates/server/src/startup/error.rs",
    "crates/state-machine/src/apply/idempotency.rs",
    "crates/storage/src/log/error.rs",
    "crates/storage/src/log/record.rs",
    "crates/storage/src/log/recovery.rs",
    "crates/storage/src/store/engine/closed.rs",
    "crates/storage/src/store/engine/fjall.rs",
    // Its levels are those of a call stack.
    "crates/lua/",
];

/// The previous release has level 6, and is 0.7.
const LEVELS: [char; 5] = ['1', '2', '3', '4', '5'];
const RELEASES: [char; 6] = ['1', '2', '3', '4', '5', '6'];

pub(super) fn check(relative: &str, text: &str, errors: &mut Vec<String>) {
    let is_product = relative.starts_with("crates/") && relative.contains("/src/");
    if !is_product || PLACES.iter().any(|place| relative.starts_with(place)) {
        return;
    }
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.to_lowercase();
        if names(&line, "level ", &LEVELS) || names(&line, "release 0.", &RELEASES) {
            errors.push(format!(
                "{relative}:{number}: an old level or release belongs in {} or {}",
                PLACES[0], PLACES[1]
            ));
        }
    }
}

/// Whether `word` is followed by one of these digits alone.
fn names(line: &str, word: &str, digits: &[char]) -> bool {
    let mut numbers = line.split(word).skip(1).filter_map(|rest| rest.strip_prefix(digits));
    numbers.any(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()))
}
