//! Strings that look alike must not share a hash, or each new one is compared with all others.

use super::run;
use flotilla_api::redis::Value;
use std::assert_matches;

/// Keys with one hash fill adjacent slots of a table, so `pairs` returns them in sequence.
const COUNT_NEIGHBORS: &str = "
    local keys, neighbors, previous = {}, 0, -2
    for byte = 0, 255 do keys[before .. string.char(byte) .. after] = byte end
    for _, byte in pairs(keys) do
        if math.abs(byte - previous) == 1 then neighbors = neighbors + 1 end
        previous = byte
    end
    return neighbors";

#[test]
fn each_byte_of_a_long_string_changes_its_hash() {
    for length in [32, 33, 39, 64, 1025] {
        for at in (0..length).filter(|at| *at < 40 || length - at < 40) {
            let rest = length - at - 1;
            let text = format!("local before, after = ('a'):rep({at}), ('a'):rep({rest})");
            let count = run(&(text + COUNT_NEIGHBORS));
            assert_matches!(count, Ok(Value::Integer(..64)), "byte {at} of {length}: {count:?}");
        }
    }
}
