//! Commands of the Redis protocol.

use flotilla_api::redis::{Frame, Protocol, Reader, Value};
use flotilla_commands::{
    ClientAction, ClientFilter, ClientQuery, Command, KeyspaceCommand, Limits, Parsed,
};
use flotilla_types::{Space, Timestamp};

/// The frames do not depend on how the bytes arrive, and each can be parsed.
pub(super) fn commands(input: &[u8]) {
    let frames = read(input, input.len() + 1);
    assert_eq!(frames, read(input, 1 + input.len() % 7));
    for frame in frames {
        let Frame::Command(words) = frame else { continue };
        match Command::find(&words).map(|command| {
            command.parse(
                &words,
                Limits {
                    value_bytes_max: 64,
                    now: Timestamp(1),
                    access: flotilla_commands::ValueAccess::Ranges,
                },
                Space::DEFAULT,
            )
        }) {
            Ok(Parsed::Keys(plan)) => assert!(!plan.operations.is_empty()),
            Ok(Parsed::Keyspace(
                KeyspaceCommand::Keys(pattern) | KeyspaceCommand::Scan { pattern, .. },
            )) => {
                assert!(
                    words
                        .iter()
                        .all(|word| !pattern.matches(word) || pattern.range().contains(word))
                );
            }
            Ok(Parsed::Reply(reply)) | Err(reply) => reply.write(Protocol::Resp3, &mut Vec::new()),
            Ok(_) => {}
        }
    }
}

fn read(input: &[u8], piece_bytes: usize) -> Vec<Frame> {
    let (mut reader, mut frames) = (Reader::default(), Vec::new());
    for mut piece in input.chunks(piece_bytes) {
        while !matches!(frames.last(), Some(Frame::Invalid(_)))
            && let Some(frame) = reader.next(&mut piece)
        {
            frames.push(frame);
        }
    }
    frames
}

pub(super) fn commands_seeds() -> Vec<Vec<u8>> {
    let inline = Command::all().map(|command| {
        format!("{} {}\r\n", command.name, command.usage).replace(['|', '[', ']'], " ")
    });
    let others = [
        "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\n10\r\n",
        "scan 0 match \"[^a-\\x7a]?*\" count '5'\n",
        "expire k 9223372036854775 gt\n",
    ];
    inline.chain(others.map(str::to_owned)).map(String::into_bytes).collect()
}

pub(super) fn reply(input: &[u8]) {
    let written = |value: Value| {
        let mut out = Vec::new();
        value.write(Protocol::Resp3, &mut out);
        out
    };
    let Ok(once) = Value::parse(input).map(written) else { return };
    assert_eq!(Value::parse(&once).map(written), Ok(once));
}

pub(super) fn reply_seeds() -> Vec<Vec<u8>> {
    let resp2 = "*5\r\n+OK\r\n-ERR x\r\n:-1\r\n$1\r\na\r\n*-1\r\n";
    let resp3 = ">2\r\n%1\r\n,1.5e-7\r\n#t\r\n~3\r\n(12\r\n=5\r\ntxt:a\r\n_\r\n";
    vec![resp2.into(), resp3.into()]
}

pub(super) fn client_query(input: &[u8]) {
    if let Some(query) = ClientQuery::decode(input) {
        assert_eq!(query.encode(), input);
    }
}

pub(super) fn client_query_seeds() -> Vec<Vec<u8>> {
    let filter = ClientFilter { ids: [1, 2].into(), ..ClientFilter::default() };
    let query =
        ClientQuery { action: ClientAction::Kill, filter, asker: 3, owner: Some("u".into()) };
    vec![query.encode().into()]
}
