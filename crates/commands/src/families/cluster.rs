//! The commands of clients for Redis Cluster.

use crate::Parsed::{self, Reply, Server};
use crate::arguments::{Arguments, ParseResult, integer};
use crate::table::describe::help;
use crate::table::{NONE, commands};
use crate::{KeyspaceCommand, ServerCommand};
use flotilla_api::redis::Value;
use flotilla_types::{SLOT_COUNT, Slot};

commands! {
    "cluster" {
        "cluster", -2, NONE, [CONTAINER, VERBOSE], "",
            "Commands for cluster clients", Parse(help);
        "cluster|slots", 2, NONE, [VERBOSE], "",
            "Lists the slots with their leaders", Parse(|_| Ok(Server(ServerCommand::Slots)));
        "cluster|shards", 2, NONE, [VERBOSE], "",
            "Lists the nodes with the slots that they lead",
            Parse(|_| Ok(Server(ServerCommand::Shards)));
        "cluster|nodes", 2, NONE, [VERBOSE], "",
            "The same as text", Parse(|_| Ok(Server(ServerCommand::Nodes)));
        "cluster|info", 2, NONE, [VERBOSE], "",
            "Describes the cluster", Parse(|_| Ok(Server(ServerCommand::ClusterInfo)));
        "cluster|myid", 2, NONE, [VERBOSE], "",
            "Returns the id of the node", Parse(|_| Ok(Server(ServerCommand::MyId)));
        "cluster|keyslot", 3, NONE, [VERBOSE], "key",
            "Returns the slot of a key",
            Parse(|a| Ok(Reply(Value::Integer(Slot::of(&a.words[0]).0.into()))));
        "cluster|countkeysinslot", 3, NONE, [NO_MULTI, VERBOSE], "slot",
            "Counts the keys of a slot", Parse(count_in_slot);
        "cluster|help", 2, NONE, [HELP, VERBOSE], "",
            "Lists the subcommands", Parse(help);
        "readonly", 1, NONE, [FAST, VERBOSE], "",
            "Has no effect: all reads are linearizable", Parse(|_| Ok(Reply(Value::OK)));
        "readwrite", 1, NONE, [FAST, VERBOSE], "",
            "Has no effect", Parse(|_| Ok(Reply(Value::OK)));
    }
}

fn count_in_slot(arguments: &Arguments) -> ParseResult {
    match integer(&arguments.words[0])? {
        slot if (0..SLOT_COUNT.into()).contains(&slot) => {
            Ok(Parsed::Keyspace(KeyspaceCommand::CountInSlot(Slot(slot as u16))))
        }
        _ => Err(Value::error("Invalid slot")),
    }
}
