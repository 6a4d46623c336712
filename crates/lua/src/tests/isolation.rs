//! A script reaches nothing outside of its run.

use super::{assert_error, compile, host, reply};

#[test]
fn globals_are_exactly_the_listed_ones() {
    let names = reply(
        "local names = {} for name in pairs(_G) do names[#names + 1] = name end
        table.sort(names) return {ok = table.concat(names, ' ')}",
    );
    let expected = "+ARGV KEYS _G _VERSION assert bit cjson cmsgpack error getmetatable ipairs \
        math next os pairs pcall rawequal rawget rawset redis select server setmetatable string \
        struct table tonumber tostring type unpack xpcall";
    assert_eq!(names, expected);
    assert_eq!(reply("return string.dump or ('').dump or getmetatable('').__index.dump"), "_");
    assert_eq!(reply("return ('').rep == string.rep"), ":1");
    assert_error("\x1bLuaQ", "unexpected symbol");
}

#[test]
fn shared_tables_are_read_only() {
    let tables = "_G redis string cjson rawget(_G,'math') getmetatable(_G) getmetatable('') \
        getmetatable('').__index select(2,pairs(_G)).table";
    let changes = ["t.x = 1", "rawset(t, 1, 1)", "setmetatable(t, nil)", "table.insert(t, 1)"];
    for table in tables.split(' ') {
        for change in changes {
            assert_error(&format!("local t = {table} {change}"), "readonly table");
        }
    }
}

#[test]
fn runs_leave_no_trace_and_are_deterministic() {
    let text = "local seen = {#KEYS, #ARGV, cjson.encode(1/3), math.random(1e9), tostring({}),
            tostring(type), type(redis.x), os.clock() * 1e8}
        KEYS[1], ARGV[1] = 1, 1
        cjson.encode_number_precision(2)
        math.randomseed(7)
        select(2, pairs(redis)).x = 1
        return seen";
    let expected = super::run(text).unwrap();
    assert!(reply(text).starts_with("*8"));
    let mut script = compile(text).unwrap();
    for _ in 0..3 {
        assert_eq!(script.run(&mut host(), &[], &[]).unwrap(), expected);
    }
}
