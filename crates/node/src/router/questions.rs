//! Sends a question to all nodes, and collects their answers. It does not wait for a node that is
//! unreachable.

use crate::turn::effect::{QuestionJob, Waiter};
use crate::turn::{Context, Turn};
use bytes::Bytes;
use flotilla_protocol::call::{Answers, Question};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::request::Reply;
use flotilla_types::{IdSet, NodeId};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct Questions {
    open: BTreeMap<u64, Open>,
}

#[derive(Debug)]
struct Open {
    waiter: Waiter,
    awaited: IdSet<NodeId>,
    answers: Answers,
}

impl Open {
    fn finish(mut self, turn: &mut Turn) {
        self.answers.bodies.sort_by(Ord::cmp);
        self.answers.silent.extend(self.awaited);
        turn.answer(self.waiter.to, Reply::Answers(self.answers));
    }
}

impl Questions {
    pub(crate) fn ask(
        &mut self,
        waiter: Waiter,
        question: Question,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let number = turn.next_number();
        let mut open = Open { waiter, awaited: [cx.me].into(), answers: Answers::default() };
        for (node, _) in cx.control.members().filter(|(node, _)| *node != cx.me) {
            if cx.is_reachable(node) {
                open.awaited.insert(node);
                turn.send(node, PeerMessage::Ask { number, question: question.clone() });
            } else {
                open.answers.silent.push(node);
            }
        }
        turn.effects.questions.push(QuestionJob { from: cx.me, number, question });
        self.open.insert(number, open);
    }

    pub(crate) fn handle_answer(
        &mut self,
        from: NodeId,
        number: u64,
        body: Bytes,
        turn: &mut Turn,
    ) {
        let Some(mut open) = self.open.remove(&number) else { return };
        if open.awaited.remove(&from) {
            open.answers.bodies.push((from, body));
        }
        if open.awaited.is_empty() {
            open.finish(turn);
        } else {
            self.open.insert(number, open);
        }
    }

    /// Call this with each tick, and when a link breaks.
    pub(super) fn expire(&mut self, cx: &Context, turn: &mut Turn) {
        for open in self.open.values_mut() {
            open.answers.silent.extend(open.awaited.extract_if(|node| !cx.is_reachable(*node)));
        }
        let is_over =
            |open: &Open| open.awaited.is_empty() || open.waiter.expires <= cx.now.instant;
        for (_, open) in self.open.extract_if(.., |_, open| is_over(open)) {
            open.finish(turn);
        }
    }
}
