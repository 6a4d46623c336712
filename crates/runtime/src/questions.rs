//! Answers the questions that a client sends to all nodes, such as `CLIENT LIST`.

use crate::handle::NodeHandle;
use crate::shared_node::{NodeCopy, SharedNode};
use bytes::Bytes;
use flotilla_node::{Event, QuestionJob};
use flotilla_protocol::call::Topic;
use flotilla_protocol::report::KeyLoad;
use flotilla_redis::encode_event_setting;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

type Answerer = Box<dyn Fn(Bytes) -> Bytes + Send + Sync>;

#[derive(Default)]
pub(super) struct Answerers(Mutex<BTreeMap<Topic, Answerer>>);

impl Answerers {
    /// The answer is empty if no listener serves the topic.
    pub(super) fn answer(&self, job: QuestionJob, node: &SharedNode, copy: &NodeCopy) -> Event {
        let QuestionJob { from, number, question } = job;
        let body = match question.topic {
            // Nodes without a Redis listener run calls too.
            Topic::KeyspaceEvents => Some(encode_event_setting(copy.keyspace_events)),
            Topic::Epoch => Some(Bytes::copy_from_slice(&copy.epoch.to_le_bytes())),
            Topic::HotKeys => Some(KeyLoad::encode_all(&node.lock().hottest_keys())),
            topic => self.lock().get(&topic).map(|answer| answer(question.body)),
        };
        Event::Answered { to: from, number, body: body.unwrap_or_default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Topic, Answerer>> {
        self.0.lock().expect("a panic on the loop's thread ends the process")
    }
}

impl NodeHandle {
    /// Sets the function that answers a topic. It runs on the loop's thread, so it must be quick.
    pub fn answer_questions(
        &self,
        topic: Topic,
        answer: impl Fn(Bytes) -> Bytes + Send + Sync + 'static,
    ) {
        self.shared().answerers.lock().insert(topic, Box::new(answer));
    }
}
