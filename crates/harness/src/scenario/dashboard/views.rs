//! The addresses of the views, the form of each type, and searches.

use super::{KEY_RESULT, LIST_RESULT, Page, ROWS, SHOWN, UPDATE_TIME_MAX};
use crate::redis_client::RedisClient;
use anyhow::ensure;
use flotilla_local_cluster::cluster::Cluster;
use serde_json::json;

const OPEN_VIEWS: &str = "[...document.querySelectorAll('[data-view]')]\
    .filter((view) => view.checkVisibility()).map((view) => view.dataset.view).join()";
const INDEXES: &str = "document.getElementById('indexes').innerText";
const KEY_TTL: &str = "document.querySelector('#key-ttl:not([hidden])')?.innerText";
const NODE_TITLE: &str = "document.getElementById('node-title').innerText";
/// It becomes an element if the page inserts it as HTML, and breaks a path or a selector.
const HOSTILE: &str = "\"]'><img/src=x>&amp;?#%";
/// `JSON.parse` rounds it.
const LARGE_INTEGER: &str = "9007199254740993";

const BIKES: [(&str, &str, u32); 4] = [
    ("A light bike for the daily commute", "city", 640),
    ("Full suspension for a rough trail", "mountain", 1890),
    ("A steel frame for road and trail", "gravel", 1250),
    ("Carbon, and made for racing", "road", 4200),
];

impl Page<'_> {
    pub(super) async fn check_views(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let mut redis = RedisClient::new(cluster.redis_addresses()[1]);
        let result = self.open_addresses();
        self.report.case("each address opens its view", result);
        let result = self.show_types(&mut redis).await;
        self.report.case("each type has its form", result);
        let result = self.edit_document(&mut redis).await;
        self.report.case("an edit keeps a document and its integers", result);
        let result = self.keep_expiry(&mut redis).await;
        self.report.case("an edit keeps the expiry", result);
        let result = self.create_document(&mut redis).await;
        self.report.case("create a document", result);
        let result = self.search(&mut redis).await;
        self.report.case("search an index", result);
        let result = self.narrow_by_facets();
        self.report.case("facets narrow a search, and its words are marked", result);
        let result = self.show_last_index(&mut redis).await;
        self.report.case("the index of the address is in view", result);
        let result = self.show_hostile_text(&mut redis).await;
        self.report.case("names, values and errors are text", result);
        Ok(())
    }

    fn open_addresses(&mut self) -> anyhow::Result<String> {
        let views: [(&str, &[&str]); 5] = [
            ("overview", &["nodes-title", "databases-title", "traffic-title"]),
            ("data", &["keys-title"]),
            ("changes", &["changes-title"]),
            ("shards", &["shards-title", "moves-title", "matrix-title"]),
            ("nodes", &["memory-title", "calls-title"]),
        ];
        for (view, anchors) in views {
            self.expect_view(view, view)?;
            for anchor in anchors {
                // The details of another node lack the last two headings.
                self.go("nodes/n2")?;
                self.expect_view(anchor, view)?;
                let is_in_window = format!(
                    "(({{top, bottom, height}}) => height > 0 && top > -1 && bottom < innerHeight \
                     + 1)(document.getElementById('{anchor}').getBoundingClientRect())"
                );
                self.browser.wait_until(&is_in_window, UPDATE_TIME_MAX)?;
            }
        }
        for address in ["", "constructor", "no/%such?view"] {
            self.expect_view(address, "overview")?;
        }
        self.browser.click("#nodes a[data-name=n2]")?;
        self.wait_text(NODE_TITLE, "Node n2")?;
        self.browser.evaluate("history.back()")?;
        self.wait_text(OPEN_VIEWS, "overview")?;
        self.go("nodes/n9")?;
        self.wait_text(NODE_TITLE, "no node n9")?;
        self.go("nodes/n1")?;
        self.wait_text("document.getElementById('node-facts').innerText", "%) of ")?;
        self.go("shards/99")?;
        self.wait_text("document.getElementById('shard').innerText", "has no shard s99")?;
        self.browser.click("#matrix [data-shard='1']")?;
        self.wait_text("location.hash", "#shards/1")?;
        self.go("shards/2")?;
        self.wait_text("document.querySelector('#slots .chosen').ariaLabel", "shard 2,")
    }

    fn expect_view(&mut self, address: &str, view: &str) -> anyhow::Result<()> {
        self.go(address)?;
        let open = self.browser.text(OPEN_VIEWS)?;
        ensure!(open == view, "#{address} opens {open:?}");
        Ok(())
    }

    async fn show_types(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        let document = format!(r#"{{"id":{LARGE_INTEGER},"7":[],"ports":["Oslo, N"]}}"#);
        let indented = format!(r#"{{ "id": {LARGE_INTEGER}, "7": [], "ports": [ "Oslo, N" ] }}"#);
        let cases: [(&[&str], &str, &str); 6] = [
            (&["JSON.SET", "fleet:route", "$", &document], "pre", &indented),
            (&["HSET", "fleet:captain", "name", "Ada"], "table", "field value name Ada"),
            (&["RPUSH", "fleet:jobs", "load", "sail"], "table", "index value 0 load 1 sail"),
            (&["SADD", "fleet:flags", "blue"], "ul", "blue"),
            (
                &["ZADD", "fleet:speeds", "1.5", "tug", "inf", "jet"],
                "table",
                "member score tug 1.5 jet inf",
            ),
            (
                &["XADD", "fleet:log", "5-0", "port", "Oslo", "crew", "21"],
                "table",
                "id fields 5-0 port Oslo crew 21",
            ),
        ];
        for (command, element, expected) in cases {
            redis.call(command).await?;
            self.go(&format!("data?key={}", command[1]))?;
            self.wait_text(KEY_RESULT, &format!("{}: version", command[1]))?;
            let shown = self.browser.text(&format!(
                "document.querySelector('#shown:not([hidden]) > {element}').innerText"
            ))?;
            ensure!(shown == expected, "{} appears as {shown:?}", command[1]);
        }
        redis.call(&["XADD", "fleet:log", "6-0", "port", "Bergen", "crew", "23"]).await?;
        redis.call(&["XGROUP", "CREATE", "fleet:log", "harbor", "5-0"]).await?;
        self.browser.click("#get")?;
        self.wait_text(SHOWN, "group last delivered id harbor 5-0")?;
        redis.call(&["SET", "fleet:name", "Northern Star"]).await?;
        self.go("data?prefix=fleet:&key=fleet:name")?;
        self.wait_text("document.querySelector('#editor:not([hidden]) textarea')?.value", "Star")?;
        self.wait_rows(7)?;
        self.wait_text(ROWS, "fleet:speeds sorted set 2 items")
    }

    async fn edit_document(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        self.go("data?key=fleet:route")?;
        self.wait_text(KEY_RESULT, "document of")?;
        self.browser.click("#edit")?;
        let text = self.browser.text("document.getElementById('value').value")?;
        self.browser.type_into("value", &text.replace("Oslo", "Bergen"))?;
        self.click("#put", "replaced")?;
        let stored = redis.call(&["JSON.GET", "fleet:route"]).await?;
        let stored = format!("{stored:?}");
        ensure!(stored.contains(LARGE_INTEGER) && stored.contains("Bergen"), "it is {stored}");
        self.browser.text(KEY_RESULT)
    }

    async fn keep_expiry(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        redis.call(&["SET", "lease:string", "1"]).await?;
        redis.call(&["JSON.SET", "lease:document", "$", "1"]).await?;
        for (kind, read) in [("string", "GET"), ("document", "JSON.GET")] {
            let key = format!("lease:{kind}");
            redis.call(&["EXPIRE", &key, "19800"]).await?;
            let before = redis.integer(&["PEXPIRETIME", &key]).await?;
            self.go(&format!("data?key={key}"))?;
            self.wait_text(KEY_RESULT, &format!("{key}: version"))?;
            self.wait_text(KEY_TTL, "TTL 5 h")?;
            if kind == "document" {
                self.browser.click("#edit")?;
            }
            // The second Put follows no Get.
            for value in ["[22]", "[33]"] {
                self.browser.type_into("value", value)?;
                self.click("#put", &format!("replaced with a {kind}"))?;
                let stored = format!("{:?}", redis.call(&[read, &key]).await?);
                ensure!(stored.contains(value), "{key} is {stored}");
                let after = redis.integer(&["PEXPIRETIME", &key]).await?;
                ensure!(after == before, "the expiry of {key} went from {before} to {after}");
            }
        }
        self.wait_text(KEY_TTL, "TTL 5 h")
    }

    async fn create_document(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        self.go("data?db=0")?;
        self.browser.type_into("key", "book:new")?;
        self.browser.type_into("value", r#"{"title":"Sea new"}"#)?;
        self.select("#value-form-of", "json")?;
        self.click("#put", "created as a document")?;
        let title = format!("{:?}", redis.call(&["JSON.GET", "book:new", "$.title"]).await?);
        ensure!(title.contains("Sea new"), "its title is {title}");
        self.browser.text(KEY_RESULT)
    }

    async fn show_last_index(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        redis.call(&["SELECT", "6"]).await?;
        for name in ["a", "b", "c", "d", "e"] {
            redis.call(&["FT.CREATE", name, "SCHEMA", "title", "TEXT"]).await?;
        }
        self.go("data?db=6&index=e")?;
        let is_in_view = "document.querySelector('.index[data-name=e]')?.getBoundingClientRect()\
            .bottom <= document.getElementById('indexes').getBoundingClientRect().bottom + 1";
        self.browser.wait_until(is_in_view, UPDATE_TIME_MAX)?;
        self.wait_text("document.querySelector('#more-indexes:not([hidden])')?.innerText", "above")
    }

    async fn search(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        // The box appears while the view is open.
        self.go("data?db=0")?;
        let create = "FT.CREATE bikes ON JSON PREFIX 1 bike: SCHEMA $.about AS about TEXT $.kind \
                      AS kind TAG $.price AS price NUMERIC";
        redis.call(&Vec::from_iter(create.split(' '))).await?;
        for (number, (about, kind, price)) in (1..).zip(BIKES.iter().cycle().take(12)) {
            let price = price + 10 * number;
            let bike = format!(
                r#"{{"about":"{about}","kind":"{kind}","price":{price},"frame":{LARGE_INTEGER}}}"#
            );
            redis.call(&["JSON.SET", &format!("bike:{number}"), "$", &bike]).await?;
        }
        redis.call(&["JSON.SET", "bike:13", "$", r#"{"price":"ask us"}"#]).await?;
        self.wait_text(INDEXES, "12 documents")?;
        let status = self.wait_text(INDEXES, "lag 0 · 1 rejected")?;
        self.browser.click(".index-status button")?;
        self.wait_text(INDEXES, "Rejected: bike:13 – ")?;
        self.click(".rejection button", "bike:13: version")?;
        // A real backfill of so few documents ends between two polls.
        let backfill = "import('./modules/indexes.js').then((own) => { \
            state.cluster.indexes[0].backfill_percent = 40; own.showIndexStatus(); \
            return document.querySelector('.index progress').parentElement.innerText; })";
        let backfill = self.browser.text(backfill)?;
        ensure!(backfill.contains("backfill 40%"), "a backfill appears as {backfill:?}");

        self.submit_query("")?;
        self.wait_text(LIST_RESULT, "12 results in bikes, 1 to 10")?;
        self.browser.click("#page-next")?;
        self.wait_rows(2)?;
        self.submit_query("trail @kind:{gravel}")?;
        self.wait_text(LIST_RESULT, "3 results")?;
        self.wait_text(ROWS, &format!("frame {LARGE_INTEGER}"))?;
        self.select(".index select", "-price")?;
        self.wait_rows(3)?;
        self.click("#item-rows button", "bike:11: version")?;
        self.wait_text("location.hash", "sort=-price&key=bike%3A11")?;

        self.submit_query("@price:[1")?;
        self.wait_rows(0)?;
        let error = self.browser.text("document.querySelector('#scan-result.bad').innerText")?;
        ensure!(error.contains("yntax"), "a bad query shows {error:?}");
        self.go("data?index=boats")?;
        self.wait_text(LIST_RESULT, "there is no index \"boats\"")?;
        Ok(status)
    }

    fn narrow_by_facets(&mut self) -> anyhow::Result<String> {
        const FACETS: &str = "document.getElementById('facets').innerText";
        self.go("data?index=bikes&q=trails+|+%25comute%25")?;
        self.wait_text(LIST_RESULT, "9 results in bikes; 1 rejected key not searched")?;
        let marks =
            "[...new Set([...document.querySelectorAll('mark')].map((own) => own.innerText))]";
        self.wait_text(&format!("{marks}.sort().join()"), "commute,trail")?;
        let facets = self.wait_text(FACETS, "kind city 3 gravel 3 mountain 3")?;
        self.browser.click("#facets button:nth-of-type(2)")?;
        self.wait_text(LIST_RESULT, "3 results")?;
        self.wait_text("decodeURIComponent(location.hash)", "filter=@kind:{gravel}")?;
        self.wait_text(FACETS, "kind gravel 3 ✕")?;
        self.browser.click("#facets [aria-pressed=true]")?;
        self.wait_text(LIST_RESULT, "9 results")?;
        Ok(facets)
    }

    fn submit_query(&mut self, query: &str) -> anyhow::Result<()> {
        self.browser.evaluate(&format!(
            "document.querySelector('.index input').value = {}",
            json!(query)
        ))?;
        self.browser.click(".index button[type=submit]")
    }

    async fn show_hostile_text(&mut self, redis: &mut RedisClient) -> anyhow::Result<String> {
        let key = |suffix: &str| format!("{HOSTILE}{suffix}");
        let document = json!({HOSTILE: HOSTILE}).to_string();
        let commands: [&[&str]; 8] = [
            &["SELECT", "5"],
            &["FT.CREATE", HOSTILE, "PREFIX", "1", HOSTILE, "SCHEMA", HOSTILE, "TEXT"],
            &["HSET", &key("1"), HOSTILE, HOSTILE],
            &["JSON.SET", &key("2"), "$", &document],
            &["RPUSH", &key("3"), HOSTILE],
            &["SADD", &key("4"), HOSTILE],
            &["ZADD", &key("5"), "1", HOSTILE],
            &["XADD", &key("6"), "*", HOSTILE, HOSTILE],
        ];
        for command in commands {
            redis.call(command).await?;
        }
        self.go("data?db=5")?;
        self.wait_rows(6)?;
        for row in 1..=6 {
            let button = format!("#item-rows tr:nth-child({row}) button");
            self.click(&button, &format!("{}: version", key(&row.to_string())))?;
            self.wait_text(SHOWN, HOSTILE)?;
            self.expect_no_image()?;
        }
        self.wait_text(INDEXES, &format!("{HOSTILE} 1 document"))?;
        self.submit_query("")?;
        self.wait_text(LIST_RESULT, &format!("1 result in {HOSTILE}"))?;
        self.wait_text(ROWS, &format!("{HOSTILE}1 {HOSTILE} {HOSTILE}"))?;
        self.expect_no_image()?;
        self.submit_query("img")?;
        self.wait_text("document.querySelector('mark')?.parentElement.innerText", HOSTILE)?;
        self.expect_no_image()?;
        self.go("data?index=<img/src=x>")?;
        let error = self.wait_text(LIST_RESULT, "no index \"<img/src=x>\"")?;
        self.go("nodes/<img/src=x>")?;
        self.wait_text(NODE_TITLE, "<img/src=x>")?;
        self.expect_no_image()?;
        Ok(error)
    }

    fn expect_no_image(&mut self) -> anyhow::Result<()> {
        ensure!(self.browser.evaluate("document.images.length")? == 0, "a text became an element");
        Ok(())
    }

    /// Only the node of the page runs.
    pub(super) fn browse_without_quorum(&mut self) -> anyhow::Result<String> {
        self.go("shards")?;
        self.wait_text("document.getElementById('matrix').innerText", "n2 ✕ down")?;
        self.go("nodes/n1")?;
        self.wait_text("document.getElementById('memory').innerText", "Its heap takes")?;
        self.go("data?prefix=fleet:&key=fleet:name")?;
        self.wait_text("document.getElementById('value').value", "Northern Star")?;
        self.wait_text("document.getElementById('index-result').innerText", "unavailable")?;
        let list = self.wait_text(LIST_RESULT, "need a quorum")?;
        Ok(format!("{list} {}", self.wait_text(KEY_RESULT, "may be out of date")?))
    }

    pub(super) fn load_address(&mut self, cluster: &Cluster) -> anyhow::Result<String> {
        let address = cluster.addresses()[1];
        self.browser.open(&format!("http://{address}/#data?index=bikes&q=racing&key=bike:4"))?;
        self.wait_text("document.querySelector('.index input')?.value", "racing")?;
        self.wait_text(SHOWN, "Carbon")?;
        self.wait_text(LIST_RESULT, "3 results")
    }
}
