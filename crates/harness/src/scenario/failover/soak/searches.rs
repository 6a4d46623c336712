//! One client changes documents, and searches for them at the next node. It is their only writer,
//! so it knows the exact result of each search.

use super::clients::Clients;
use super::site::Site;
use crate::options::Options;
use crate::redis_client::{Credentials, RedisClient, last_text};
use anyhow::{Context, bail, ensure};
use flotilla_api::redis::Value;
use flotilla_local_cluster::follower::now_ms;
use flotilla_types::Rng;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::sleep;

const CREATE: &str =
    "FT.CREATE docs ON JSON PREFIX 1 doc: SCHEMA $.color AS color TAG $.size AS size NUMERIC";
const COLORS: [&str; 4] = ["red", "green", "blue", "grey"];
const SIZES: u64 = 100;
const DOCUMENTS: u64 = 300;
const STEPS_PER_CONNECTION: usize = 20;
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Document {
    color: String,
    size: u64,
    /// No two writes have the same.
    write: u64,
}

#[derive(Debug)]
struct Query {
    color: &'static str,
    size_min: u64,
}

/// The states that each key may have. It has two after a write that has failed, because that may
/// take effect at any later time. So such a key is not written again.
type Model = BTreeMap<String, Vec<Option<Document>>>;

pub(super) struct Searches {
    credentials: Credentials,
    rng: Rng,
    model: Model,
    /// The keys that are still written.
    keys: Vec<String>,
    writes: u64,
    searches: u64,
    hits: usize,
}

impl Searches {
    pub(super) async fn create(site: &Site<'_>, options: &Options) -> anyhow::Result<Searches> {
        let searches = Searches {
            credentials: site.credentials.clone(),
            rng: Rng::new(options.seed),
            model: Model::new(),
            keys: (0..DOCUMENTS).map(|number| format!("doc:{number}")).collect(),
            writes: 0,
            searches: 0,
            hits: 0,
        };
        let mut client = searches.client(site.cluster.redis_addresses()[0]);
        client.call(&Vec::from_iter(CREATE.split(' '))).await?;
        Ok(searches)
    }

    fn client(&self, node: SocketAddr) -> RedisClient {
        RedisClient::new(node).with_credentials(Some(self.credentials.clone()))
    }

    /// Uses the nodes in turn, until it is dropped or a search is wrong.
    pub(super) async fn run(&mut self, clients: &Clients) -> anyhow::Result<()> {
        for turn in 0..u64::MAX {
            let (writer_node, mut writer) = clients.client(turn, Some(&self.credentials));
            let (reader_node, mut reader) = clients.client(turn + 1, Some(&self.credentials));
            for _ in 0..STEPS_PER_CONNECTION {
                sleep(PAUSE).await;
                let sent_ms = now_ms();
                let color = match self.write(&mut writer).await {
                    Ok(color) => color,
                    Err(error) => {
                        clients.note_error(writer_node, sent_ms, &error);
                        break;
                    }
                };
                let query = Query { color, size_min: self.rng.below(SIZES) };
                let sent_ms = now_ms();
                let reply = match reader.call(&query.words()).await {
                    Ok(reply) => reply,
                    Err(error) => {
                        clients.note_error(reader_node, sent_ms, &error);
                        break;
                    }
                };
                let checked = self.check(&query, &reply);
                checked.with_context(|| format!("{query:?} at {reader_node} at {sent_ms} ms"))?;
            }
        }
        Ok(())
    }

    /// Stores or deletes one document. Returns a color to search for: the new one, if there is one.
    async fn write(&mut self, client: &mut RedisClient) -> anyhow::Result<&'static str> {
        self.writes += 1;
        let color = *self.rng.pick(&COLORS).expect("there are colors");
        let size = self.rng.below(SIZES);
        let document = Document { color: color.to_owned(), size, write: self.writes };
        let state = self.rng.chance(4, 5).then_some(document);
        let place = self.rng.below(DOCUMENTS) as usize;
        // The key stays in doubt if this future is dropped.
        let successor = format!("doc:{}", DOCUMENTS + self.writes);
        let key = std::mem::replace(&mut self.keys[place], successor);
        self.model.entry(key.clone()).or_insert(vec![None]).push(state.clone());
        match &state {
            Some(new) => {
                client.call(&["JSON.SET", &key, "$", &serde_json::to_string(new)?]).await?
            }
            None => client.call(&["DEL", &key]).await?,
        };
        self.model.insert(key.clone(), vec![state]);
        self.keys[place] = key;
        Ok(color)
    }

    fn check(&mut self, query: &Query, reply: &Value) -> anyhow::Result<()> {
        let hits = hits_of(reply)?;
        compare(&self.model, query, &hits)?;
        self.searches += 1;
        self.hits += hits.len();
        Ok(())
    }

    /// Searches for all documents.
    pub(super) async fn finish(mut self, node: SocketAddr) -> anyhow::Result<String> {
        let Searches { searches, hits, .. } = self;
        ensure!(hits > 0, "none of {searches} searches has found a document");
        let mut client = self.client(node);
        for query in COLORS.map(|color| Query { color, size_min: 0 }) {
            let reply = client.call(&query.words()).await?;
            self.check(&query, &reply).with_context(|| format!("{query:?} in the end"))?;
        }
        let doubts = self.model.values().filter(|states| states.len() > 1).count();
        Ok(format!("{searches} were exact, with {hits} hits; {doubts} writes are in doubt"))
    }
}

impl Query {
    fn words(&self) -> Vec<String> {
        let text = format!("@color:{{{}}} @size:[{} +inf]", self.color, self.size_min);
        ["FT.SEARCH", "docs", &text, "LIMIT", "0", "10000"].map(str::to_owned).into()
    }

    fn matches(&self, document: &Document) -> bool {
        document.color == self.color && document.size >= self.size_min
    }
}

fn hits_of(reply: &Value) -> anyhow::Result<BTreeMap<String, Document>> {
    let Value::Array(items) = reply else { bail!("expected an array, got {reply:?}") };
    let [Value::Integer(total), pairs @ ..] = &items[..] else { bail!("no total in {reply:?}") };
    let mut hits = BTreeMap::new();
    for pair in pairs.chunks(2) {
        let text = |at| pair.get(at).and_then(last_text).context("a hit is incomplete");
        let earlier = hits.insert(text(0)?.to_owned(), serde_json::from_str(text(1)?)?);
        ensure!(earlier.is_none(), "{} is found twice", text(0)?);
    }
    ensure!(hits.len() as i64 == *total, "{} hits have the total {total}", hits.len());
    Ok(hits)
}

fn compare(model: &Model, query: &Query, hits: &BTreeMap<String, Document>) -> anyhow::Result<()> {
    if let Some(key) = hits.keys().find(|key| !model.contains_key(*key)) {
        bail!("{key} was never written");
    }
    for (key, states) in model {
        let hit = hits.get(key);
        let explains_hit =
            |state: &Option<Document>| state.as_ref().filter(|one| query.matches(one)) == hit;
        ensure!(states.iter().any(explains_hit), "{key} is {states:?}, but the hit is {hit:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_must_show_one_possible_state_of_each_key() {
        let red = |size, write| Some(Document { color: "red".to_owned(), size, write });
        for (states, hit, is_right) in [
            (vec![red(7, 1)], red(7, 1), true),
            (vec![red(7, 1)], None, false),
            (vec![red(7, 2)], red(7, 1), false),
            (vec![red(4, 1)], red(4, 1), false),
            (vec![None], red(7, 1), false),
            (vec![red(7, 1), red(4, 2)], None, true),
            (vec![red(7, 1), red(8, 2)], red(8, 2), true),
            (vec![red(7, 1), red(8, 2)], None, false),
        ] {
            let hits = BTreeMap::from_iter(hit.map(|hit| ("doc:1".to_owned(), hit)));
            let model = Model::from([("doc:1".to_owned(), states)]);
            let result = compare(&model, &Query { color: "red", size_min: 5 }, &hits);
            assert_eq!(result.is_ok(), is_right, "{model:?}: {hits:?}");
        }
    }
}
