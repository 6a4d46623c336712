//! Commands of the Redis protocol.

use flotilla_api::redis::{Frame, Protocol, Reader};
use flotilla_commands::{Call, Command, KeyspaceCall, Limits};
use flotilla_types::{Space, Timestamp};

/// The frames do not depend on how the bytes arrive, and each can be parsed.
pub(super) fn commands(input: &[u8]) {
    let frames = read(input, input.len() + 1);
    assert_eq!(frames, read(input, 1 + input.len() % 7));
    for frame in frames {
        let Frame::Command(words) = frame else { continue };
        match Command::find(&words).map(|command| {
            command.parse(&words, Limits { value_bytes_max: 64, now: Timestamp(1) }, Space::DEFAULT)
        }) {
            Ok(Call::Keys(plan)) => assert!(!plan.operations.is_empty()),
            Ok(Call::Keyspace(
                KeyspaceCall::Keys(pattern) | KeyspaceCall::Scan { pattern, .. },
            )) => {
                assert!(
                    words
                        .iter()
                        .all(|word| !pattern.matches(word) || pattern.range().contains(word))
                );
            }
            Ok(Call::Reply(reply)) | Err(reply) => reply.write(Protocol::Resp3, &mut Vec::new()),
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
