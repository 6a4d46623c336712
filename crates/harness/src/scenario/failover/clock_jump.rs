//! A pop commits, but its reply is lost. Then all clocks jump ahead, and the leader dies. The
//! client's node must still find the reply, instead of popping again.

use crate::fault::clocks;
use crate::networks::{Cut, Direction, Networks};
use crate::options::RunContext;
use crate::redis_client::RedisClient;
use crate::report::Report;
use anyhow::ensure;
use flotilla_api::redis::Value;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::wait_for;

const LIST: &str = "list";
/// Expires when the shard of the list has followed the jump.
const TIMER: &str = "{list}:timer";
const JUMP_S: i64 = 120;
const TIMER_S: &str = "110";

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.nodes >= 3, "--nodes must be at least 3");
    let networks = Networks::create(options.nodes)?;
    let mut specs = networks.specs(&context.directory);
    clocks::prepare(&context.directory, &mut specs)?;
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    cluster.operator().wait_balanced(options.nodes, options.settle_time_max).await?;
    report.case("LPOP of a b c", pop_during_jump(&mut cluster, &networks, context).await);
    report.add_faults(cluster.stop());
    Ok(())
}

async fn pop_during_jump(
    cluster: &mut Cluster,
    networks: &Networks,
    context: &RunContext,
) -> anyhow::Result<String> {
    let time_max = context.options.settle_time_max;
    let nodes = cluster.redis_addresses();
    let leader = cluster.leader_of(LIST).await?;
    let entry = (leader + 1) % nodes.len();
    let mut client = RedisClient::new(nodes[entry]);
    let mut observer = RedisClient::new(nodes[leader]);
    client.call(&["RPUSH", LIST, "a", "b", "c"]).await?;
    client.call(&["SET", TIMER, "", "EX", TIMER_S]).await?;

    networks.cut(&Cut { node: entry, others: vec![leader], direction: Direction::In })?;
    let pop = tokio::task::spawn_local(async move { client.call(&["LPOP", LIST]).await });
    let has_popped = async || matches!(observer.integer(&["LLEN", LIST]).await, Ok(..3));
    wait_for("the commit of the pop", time_max, has_popped).await?;
    for node in 0..nodes.len() {
        clocks::set_offset(&context.directory, node, JUMP_S)?;
    }
    // A write, so that the replicas agree on the new time.
    let has_jumped = async || matches!(observer.integer(&["SETNX", TIMER, "expired"]).await, Ok(1));
    wait_for("the jump of the shard's clock", time_max, has_jumped).await?;
    ensure!(!pop.is_finished(), "the pop has ended before the kill: {:?}", pop.await?);
    cluster.kill(&[leader]);

    let popped = pop.await??;
    let rest = RedisClient::new(nodes[entry]).call(&["LRANGE", LIST, "0", "-1"]).await?;
    let is_exact =
        popped == Value::bulk("a") && rest == Value::Array(["b", "c"].map(Value::bulk).into());
    ensure!(is_exact, "it returned {popped:?}, and left {rest:?}");
    Ok("returned a, and left b c".to_owned())
}
