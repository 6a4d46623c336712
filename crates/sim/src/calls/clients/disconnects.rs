//! Clients that disconnect in a blocking pop or in a `MULTI`. A command that waits takes nothing
//! afterwards, and the commands behind it do not run.

use super::{Client, key, words};
use crate::calls::DISCONNECTS;
use crate::calls::port::Port;
use crate::coverage::Capability;
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_protocol::recipient::TRUSTED_TIME;
use flotilla_types::Key;
use futures_util::future::join;
use std::rc::Rc;

pub(super) async fn step(client: &Client) {
    let name = client.new_name("abandoned");
    if client.port.below(4) == 0 {
        let _ = client.run(vec![words("MULTI"), words(&format!("SET {name} 1"))]).await;
        expect(&format!("EXISTS {name}"), 0, client).await;
    } else {
        leave_pop(&name, client).await;
    }
}

/// A job arrives just after the worker has left.
async fn leave_pop(queue: &str, client: &Client) {
    let port = &client.port;
    let producer = client.listener.connect();
    let mut connection = client.open();
    let socket = connection.state();
    let commands = [format!("BLPOP {queue} 5"), format!("SET {queue}/later 1")];
    let pop = connection.pipeline(commands.map(|line| words(&line)).into());
    let leave = async {
        port.sleep_up_to(1 << port.below(11)).await;
        let was_blocked = socket.is_blocked();
        socket.close();
        port.spawn(forbid_calls(key(queue), Rc::clone(port)));
        // With another first key, this call is allowed.
        let push = vec![words("SCARD shared/nothing"), words(&format!("RPUSH {queue} job"))];
        (was_blocked, producer.run_multi(push).await.is_ok())
    };
    let (replies, (was_blocked, is_pushed)) = join(pop, leave).await;
    if !was_blocked && !replies.is_empty() {
        // The try in flight has ended the command, so the pipeline continues.
        return;
    }
    client.calls.note_use(Capability::Disconnect);
    if is_pushed {
        expect(&format!("DEL {queue}"), 1, client).await;
    }
    expect(&format!("EXISTS {queue}/later"), 0, client).await;
}

async fn forbid_calls(queue: Key, port: Rc<Port>) {
    port.sleep(TRUSTED_TIME).await;
    port.abandoned_queues.borrow_mut().insert(queue);
}

async fn expect(line: &str, count: i64, client: &Client) {
    if let Ok(reply) = client.open().ask(line).await
        && reply != Value::Integer(count)
    {
        client.calls.fail(DISCONNECTS, format!("after a disconnection, {line} got {reply:?}"));
    }
}
