// What the page knows of the cluster: the latest responses, which all views share.

/** @import { Cluster, ClusterNode, Sample } from "./api.js" */

export const DATABASES = 16;

export const state = {
  /** @type {Cluster | null} */
  cluster: null,
  /** The name of the node that serves this page. @type {string | null} */
  here: null,
  /** @type {Date | null} */
  answeredAt: null,
  /** How far the node's clock is ahead of the browser's. */
  clockOffsetMs: 0,
  failures: 0,
  /** The numbers of those at their quota. @type {string[]} */
  fullDatabases: [],
  /** The sum of the keys of all databases, from the metrics. @type {number | null | undefined} */
  databaseKeys: undefined,
  /** Of this node. @type {{ free: number, total: number } | null} */
  disk: null,
  /** The figures of the last five minutes, by the name of their node. @type {Map<string, Sample[]>} */
  traffic: new Map(),
  /** The same for all nodes together. @type {Sample[]} */
  clusterTraffic: [],
  /** The prefixes and databases that the user may read. */
  readable: { prefixes: [""], databases: Array.from({ length: DATABASES }, (_, number) => number) },
};

export const nodeTime = () => Date.now() + state.clockOffsetMs;

/**
 * The bytes of a node's data, or null if they are unknown. The status then has 0, which would read as a loss.
 * @param {ClusterNode} node
 * @param {Cluster} cluster
 */
export function dataBytesOf(node, cluster) {
  const isReported = cluster.authoritative && (node.figures !== null || node.bytes > 0);
  return isReported || node.name === cluster.seen_by ? node.bytes : null;
}
