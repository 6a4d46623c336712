//! All that the server knows about single libraries. Other code asks for a need, never for a name.
//!
//! Set-ups rely on these rules, so they stay. But a fork or a new release of a library can get
//! other answers, so **add no entry**: find a rule of the protocol, or offer a setting such as
//! `--beyond-quota`.

mod returned_jobs;

pub(crate) use returned_jobs::ReturnedJobs;

use bytes::Bytes;
use flotilla_types::Instant;

#[derive(Clone, Copy)]
pub enum Need {
    /// It sends its commands to all masters in turn, which would reorder them.
    OneMaster,
    /// It does not check the role of a replica. A referral would only affect its direct clients.
    NoReferral,
    /// It names itself to Redis, but not to a Sentinel. Both must find the same referral.
    UnnamedReferral,
    /// It checks the role once, in its greeting. Later questions are those of the application.
    RoleOnlyInGreeting,
    /// It uses replicas unasked, and fails if a proxy hides its referral.
    NoReplicas,
    /// It listens to only one Sentinel, which must not fail together with its node.
    OtherSentinel,
    /// It speaks RESP3, but reads only the arrays that Valkey's search module sends in both
    /// protocols. Other clients of RESP3 need the maps of Redis.
    SearchArrays,
}

impl Need {
    /// `name` is that of a library or of a connection. The comments name the releases in which a
    /// need was seen. For the other libraries of a row, no release is on record.
    pub fn applies_to(self, name: &str) -> bool {
        let starts_with = |starts: &[&str]| starts.iter().any(|start| name.starts_with(start));
        match self {
            // StackExchange.Redis 2
            Need::OneMaster => name.contains("SE.Redis") || name.contains("StackExchange.Redis"),
            // redis-py 8.2, go-redis 9.12, node-redis 6.4, Predis 3
            Need::NoReferral => starts_with(&[
                "redis-py",
                "valkey-py",
                "go-redis",
                "node-redis",
                "Lettuce",
                "predis",
            ]),
            Need::UnnamedReferral => matches!(name, "redis-client" | "redis-rb"),
            // ioredis 5.11
            Need::RoleOnlyInGreeting => starts_with(&["ioredis", "iovalkey"]),
            // Predis 3
            Need::NoReplicas => name == "predis",
            // go-redis 9.12
            Need::OtherSentinel => starts_with(&["go-redis"]),
            // Valkey GLIDE 2.7. The language follows, as in `GlidePy`.
            Need::SearchArrays => starts_with(&["Glide"]),
        }
    }
}

/// Whether a command to a Sentinel shows [`Need::OneMaster`]. StackExchange.Redis 2 does not name
/// itself there, but its greeting has one of these two.
pub(crate) fn asks_for_one_master(library: &str, words: &[Bytes]) -> bool {
    let has = |at: usize, word: &str| {
        words.get(at).is_some_and(|given| given.eq_ignore_ascii_case(word.as_bytes()))
    };
    let is_greeting = (has(0, "sentinel") && has(1, "masters")) || has(1, "+switch-master");
    Need::OneMaster.applies_to(library) || (library.is_empty() && is_greeting)
}

/// Whether a client with [`Need::OneMaster`] uses no Sentinel. Only then does StackExchange.Redis 2
/// read this key in its greeting.
pub fn is_direct_greeting(bytes: &[u8]) -> bool {
    const TIE_BREAKER: &[u8] = b"__Booksleeve_TieBreak";
    const GREETING_BYTES_MAX: usize = 512;
    bytes.windows(TIE_BREAKER.len()).take(GREETING_BYTES_MAX).any(|part| part == TIE_BREAKER)
}

/// Finds [`Need::NoReplicas`] on one connection to a Sentinel. Predis 1 and 2 have no name, but
/// after a replica has failed their check, they repeat exactly this question a second later.
#[derive(Default)]
pub(crate) struct ReplicaQuestions {
    answered_at: Option<Instant>,
}

impl ReplicaQuestions {
    pub(crate) fn needs_none(&mut self, library: &str, words: &[Bytes], now: Instant) -> bool {
        if !library.is_empty() || !matches!(words, [a, b, _] if a == "SENTINEL" && b == "slaves") {
            return Need::NoReplicas.applies_to(library);
        }
        let is_retry = self.answered_at.is_some_and(|at| now.saturating_since(at).as_secs() == 1);
        self.answered_at = (!is_retry).then_some(now);
        is_retry
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_the_exact_question_of_predis_is_taken_for_a_retry() {
        for (library, question, expected) in [
            ("", "slaves", [false, true, false]),
            ("", "REPLICAS", [false; 3]),
            ("monitor", "slaves", [false; 3]),
            ("predis", "REPLICAS", [true; 3]),
        ] {
            let mut questions = ReplicaQuestions::default();
            let words = ["SENTINEL", question, "mymaster"].map(Bytes::from);
            let times = [0, 1, 2].map(|second| Instant::ZERO + Duration::from_secs(second));
            assert_eq!(times.map(|now| questions.needs_none(library, &words, now)), expected);
        }
    }
}
