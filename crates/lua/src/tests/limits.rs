//! Scripts that end or stall a plain Lua 5.1. Here, each ends within its limits.

use super::{BYTES_MAX, assert_error, compile, host, reply, run};
use crate::{Failure, SOURCE_BYTES_MAX, Script, WithoutCommands};
use flotilla_api::redis::Value;

/// Defines `t` with 30 elements and a length of 2^29.
fn with_holes(rest: &str) -> String {
    let elements: Vec<_> = (0..30).map(|power| format!("[{}] = 1", 1 << power)).collect();
    format!("local t = {{{}}} assert(#t == 2^29) {rest}", elements.join(", "))
}

fn run_without_time_limit(text: &str) -> Result<Value, Failure> {
    let mut host = WithoutCommands(|_| Ok(()));
    Script::compile(text.as_bytes(), 1 << 20, &mut host)?.run(&mut host, &[], &[])
}

#[test]
fn no_script_catches_the_end_of_its_time() {
    for text in [
        "spin()",
        "while true do pcall(spin) end",
        "while true do xpcall(spin, spin) end",
        "while true do xpcall(error, spin) end",
        "return pcall(pcall, spin)",
        "pcall(string.gsub, 'a', 'a', setmetatable({}, {__index = spin}))",
        "pcall(tostring, setmetatable({}, {__tostring = spin}))",
        "pcall(table.sort, {1, 2}, spin)",
        "local function again() return again() end again()",
    ] {
        let text = format!("local function spin() while true do end end {text}");
        assert_eq!(run(&text), Err(Failure::Stopped), "{text}");
    }
}

#[test]
fn slow_library_calls_are_stopped() {
    for text in [
        "string.find(('a'):rep(100), ('a*'):rep(20) .. 'b')",
        "string.match(('a'):rep(1e5), '.-.-b')",
        "string.gsub(('('):rep(1e5), '%b()', '')",
        "string.gmatch(('a'):rep(1e5), '[' .. ('b'):rep(1e5) .. ']')()",
        "string.gsub(('a'):rep(1e5), '', ('%0'):rep(1e5))",
        "local s = ('a'):rep(5e5) for i = 1, 1e4 do local joined = s .. i end",
        "local s, t = ('a'):rep(1e5), {} for i = 1, 1e3 do t[i] = s end table.sort(t)",
        "local s, t = ('1'):rep(1e5), {} for i = 1, 1e3 do t[i] = s end bit.bor(unpack(t))",
        "local t = setmetatable({('a'):rep(5e3):byte(1, -1)}, {__concat = table.maxn})
            return t .. t .. t .. t .. t .. t .. t",
        "struct.size((' '):rep(1e6))",
        &with_holes("table.foreachi(t, math.randomseed)"),
        // The parser needs quadratic time for this.
        &format!("local a return a{}", " or a".repeat(200_000)),
    ] {
        let mut checks = 0;
        let mut host = WithoutCommands(|_| {
            checks += 1;
            if checks > 300 { Err(crate::Stopped) } else { Ok(()) }
        });
        let compiled = Script::compile(text.as_bytes(), BYTES_MAX, &mut host);
        let result = compiled.and_then(|mut script| script.run(&mut host, &[], &[]));
        assert_eq!(result, Err(Failure::Stopped), "{text:.200}");
    }
}

#[test]
fn plain_searches_and_empty_repetitions_are_quick() {
    assert_eq!(reply("return (('a'):rep(1e6)):find(('a'):rep(5e5) .. 'b', 1, true)"), "_");
    assert_eq!(reply("return #string.rep('', 2^31 - 1)"), ":0");
}

#[test]
fn extreme_arguments_are_errors() {
    assert_error("unpack({1, 2, 3}, 0, 2^31 - 1)", "too many results to unpack");
    assert_error("unpack({}, -2^63, 2^62)", "too many results to unpack");
    assert_error("string.find(('a'):rep(3e5), ('a?'):rep(3e5))", "1000 repetitions");
    assert_error("table.insert({}, -2^31, 1)", "too far from the end");
    assert_error(&with_holes("table.insert(t, 1, 1)"), "too far from the end");
    assert_error(&with_holes("table.remove(t, 1)"), "too far from the end");
    assert_error(&with_holes("table.sort(t, rawequal)"), "too long");
    assert_error("table.concat({}, '', 1, 2^31 - 1)", "invalid value");
    assert_error("cmsgpack.unpack(('a'):rep(1e4))", "stack overflow");
    assert_error("struct.unpack(('b'):rep(1e4), ('a'):rep(1e4))", "stack overflow");
    assert_error("for i = 1, 1001 do cjson.new().encode_max_depth(1) end", "1000 cjson instances");
    assert_error(&" ".repeat(SOURCE_BYTES_MAX + 1), "the limit is 1048576");
}

#[test]
fn deep_nesting_is_an_error() {
    assert_error("local function f() f() end f()", "stack overflow");
    assert_error("local function f() string.gsub('a', 'a', f) end f()", "stack overflow");
    assert_error(&format!("return {}", "{".repeat(1000)), "too many syntax levels");
    assert_error("local t = {} t[1] = t return t", "reached lua stack limit");
    for (innermost, error) in [
        ("cjson.encode_max_depth(1e9) local t = {} t.t = t cjson.encode(t)", "nesting (1001)"),
        ("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e5))", "too many nested"),
        ("cmsgpack.unpack(('\\145'):rep(1e5))", "200 levels"),
    ] {
        // The deepest recursions together fit into the documented stack.
        let text = format!(
            "local depth = 0
            local function f()
                depth = depth + 1
                if depth < 195 then string.gsub('a', 'a', f) else {innermost} end
            end
            f()"
        );
        let thread = std::thread::Builder::new().stack_size(crate::STACK_BYTES);
        thread.spawn(move || assert_error(&text, error)).unwrap().join().unwrap();
    }
}

#[test]
fn no_script_catches_the_end_of_its_memory() {
    let many = "local s, t = ('1'):rep(1e5), {} for i = 1, 1e3 do t[i] = s end";
    for text in [
        "string.rep('x', 2^31 - 1)",
        "string.rep('xxxxx', 2^62)",
        "while true do s = s .. s end",
        "for i = 1, 1e9 do t[i] = {} end",
        "while true do table.insert(t, 1) end",
        "table.concat(t)",
        "cjson.encode(t)",
        "cjson.decode('[' .. ('[],'):rep(5e4))",
        "cmsgpack.pack(t)",
        "struct.pack(('s'):rep(1e3), unpack(t))",
        "math.max(unpack(t))",
        "redis.pcall(unpack(t))",
        "s:gsub('.', s)",
        "local function f() (s .. 'x'):gsub('x', f) end f()",
        "return t",
        "t = {} t[1], t[2] = t, t return t",
    ] {
        let text = format!("{many} return {{pcall(function() {text} end)}}");
        assert_eq!(run_without_time_limit(&text), Err(Failure::OutOfMemory), "{text}");
    }
    assert!(matches!(Script::compile(b"", 100, &mut host()), Err(Failure::OutOfMemory)));
}

#[test]
fn garbage_does_not_count_towards_the_limit() {
    let text = "local live = {} for i = 1, 70 do live[i] = ('x'):rep(1e4) .. i end
        for i = 1, 2e4 do local garbage = {i, 'x' .. i} end
        for i = 1, 500 do local garbage = ('y'):rep(1e4 + i) .. i end
        return #live";
    assert_eq!(run_without_time_limit(text), Ok(Value::Integer(70)));
}

#[test]
fn state_shrinks_and_runs_again_after_a_stop() {
    let text = "local s = ('x'):rep(5e5) .. 'y' while ARGV[1] do end return #s";
    let mut script = compile(text).unwrap();
    assert_eq!(script.run(&mut host(), &[], &["spin".into()]), Err(Failure::Stopped));
    assert_eq!(script.run(&mut host(), &[], &[]), Ok(Value::Integer(500_001)));
    assert!(script.bytes() < 64 << 10, "{}", script.bytes());
}

#[test]
fn collection_in_the_hook_keeps_the_slots_of_a_large_function() {
    // The hook collects between `rep` and `type`, while few slots are in use.
    let locals: String = (1..=190).map(|number| format!("local v{number} = {number} ")).collect();
    let sum: String = (1..=190).map(|number| format!(" + v{number}")).collect();
    let text = format!(
        "local live = ('x'):rep(3e5)
        type(('y'):rep(3e5))
        {locals} type(1) return 0{sum}"
    );
    assert_eq!(run_without_time_limit(&text), Ok(Value::Integer(190 * 191 / 2)));
}
