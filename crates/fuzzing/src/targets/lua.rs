//! The libraries of scripts that are written in Rust, and the sandbox around any text.

use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_lua::{Failure, Script, Stopped, WithoutCommands};

const BYTES_MAX: usize = 1 << 20;
const UNITS_MAX: usize = 100_000;

fn run(text: &[u8], arguments: &[Bytes]) -> Result<Value, Failure> {
    let mut used = 0;
    let mut host = WithoutCommands(|units| {
        used += units;
        if used > UNITS_MAX { Err(Stopped) } else { Ok(()) }
    });
    Script::compile(text, BYTES_MAX, &mut host)?.run(&mut host, &[], arguments)
}

/// Runs a script of assertions on up to `count` arguments, which `|` separates.
fn check(text: &str, input: &[u8], count: usize) {
    let parts = input.splitn(count, |byte| *byte == b'|').map(Bytes::copy_from_slice);
    let result = run(text.as_bytes(), &parts.collect::<Vec<_>>());
    let has_passed =
        matches!(result, Ok(Value::Null) | Err(Failure::Stopped | Failure::OutOfMemory));
    assert!(has_passed, "{result:?}");
}

fn seeds(texts: &[&[u8]]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.to_vec()).collect()
}

/// Each result is one valid reply.
pub(super) fn script(input: &[u8]) {
    let (Ok(reply) | Err(Failure::Invalid(reply))) = run(input, &[]) else { return };
    let mut out = Vec::new();
    reply.write(Protocol::Resp3, &mut out);
    Value::parse(&out).expect("a valid reply");
}

pub(super) fn script_seeds() -> Vec<Vec<u8>> {
    let lines = include_str!("../../../lua/testscripts/valkey").lines();
    lines.filter(|line| line.starts_with(char::is_alphabetic)).map(Vec::from).collect()
}

pub(super) fn cjson(input: &[u8]) {
    let text = "cjson.encode_invalid_numbers(true)
        assert(cjson.decode(cjson.encode(ARGV[1])) == ARGV[1])
        local ok, value = pcall(cjson.decode, ARGV[1])
        if ok then assert(type(cjson.decode(cjson.encode(value))) == type(value)) end";
    check(text, input, 1);
}

pub(super) fn cjson_seeds() -> Vec<Vec<u8>> {
    seeds(&[br#"{"a":[1,-2.5e3,true,null,{}],"b":"\n\ud83d\ude00"}"#, b"[0x1.8p1, -inf, nan, +1]"])
}

pub(super) fn cmsgpack(input: &[u8]) {
    let text = "local ok, _, value = pcall(cmsgpack.unpack_one, ARGV[1])
        if ok then
            local packed = cmsgpack.pack(value)
            -- A table that is too deep becomes nil, also as a key.
            local _, rest = pcall(cmsgpack.unpack_one, packed)
            assert(rest == -1 or rest == 'table index is nil')
        end";
    check(text, input, 1);
}

pub(super) fn cmsgpack_seeds() -> Vec<Vec<u8>> {
    seeds(&[b"\x82\xa1a\x93\x01\xc3\xca\x3f\xc0\0\0\xd1\xff\0\xd9\x01b", b"\xdd\0\0\0\x01\xc0"])
}

pub(super) fn structs(input: &[u8]) {
    let text = "local values = {pcall(struct.unpack, unpack(ARGV))}
        local ok, packed = pcall(struct.pack, ARGV[1], unpack(values, 2, math.min(#values, 999)))
        local is_fixed, size = pcall(struct.size, ARGV[1])
        assert(not ok or not is_fixed or #packed == size)
        for _, operation in pairs(bit) do pcall(operation, values[2], values[3]) end";
    check(text, input, 3);
}

pub(super) fn structs_seeds() -> Vec<Vec<u8>> {
    seeds(&[b">!4di3xH<fc2|0123456789abcdefghijklmnopqrstuvwxyz|2", b"Bc0sL|\x01ab\0abcdefgh"])
}

pub(super) fn pattern(input: &[u8]) {
    let text = "local text, pattern = ARGV[1], ARGV[2]
        local ok, same = pcall(string.gsub, text, pattern, '%0')
        assert(not ok or same == text)
        pcall(string.gsub, text, pattern, ARGV[3])
        pcall(string.find, text, pattern, ARGV[3])
        pcall(function() for _ in text:gmatch(pattern) do end end)";
    check(text, input, 3);
}

pub(super) fn pattern_seeds() -> Vec<Vec<u8>> {
    seeds(&[b"key = (a(b))|^(%w+)%s*=.-(%b())()$|%2%3", b"aa-b]|%f[%a](a?)%1[^%d0-9]+|-4"])
}
