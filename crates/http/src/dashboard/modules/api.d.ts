// The parts of the HTTP API that the dashboard reads. Only the type checker uses this file.

export type Bytes = Uint8Array<ArrayBuffer>;
/** An object only if the bytes are not UTF-8. */
export type Word = string | { b64: string };

export interface Rates {
  reads: number | null;
  writes: number | null;
  errors: number | null;
  p50_us: number | null;
  p99_us: number | null;
}

export interface Sample extends Rates {
  at_ms: number;
}

export interface Figures extends Rates {
  memory_bytes: number;
  disk_free_bytes: number | null;
  version: string;
}

export interface Stats {
  node: string;
  samples: Sample[];
  counts?: Record<string, number | null>;
}

export interface Rights {
  read: Word[];
  databases: number[];
}

export interface ClusterNode {
  name: string;
  http: string | null;
  resp: string | null;
  sentinel: string | null;
  zone: string;
  state: string;
  unfit: string | null;
  replicas: number;
  leaders: number;
  bytes: number;
  figures: Figures | null;
  verdict: { kind: string; cause: string; detail: string } | null;
}

export interface Scrub {
  last: { result: string; copies: number; at_ms: number } | null;
  running: { bytes_done: number; bytes_total: number } | null;
}

export interface Shard {
  id: number;
  slots: [number, number];
  bytes: number;
  load: number | null;
  leader: string | null;
  term: number;
  replicas: { node: string; role: string }[];
  /** Null without a report of its leader. Then its size is unknown too. */
  scrub: Scrub | null;
}

export interface Progress {
  phase: string;
  bytes_done: number | null;
  bytes_total: number;
  eta_ms: number | null;
}

export interface Move extends Progress {
  shard: number | null;
  from: string | null;
  to: string | null;
}

export interface Migration extends Progress {
  slots: [number, number];
  source: number;
  target: number;
  rule: string;
  waits_for: string | null;
}

export interface HotSlot {
  slot: number;
  shard: number;
  by: string;
  percent: number;
  hottest_keys?: { db: number; percent: number; truncated: boolean }[];
}

export interface IndexStatus {
  db: number;
  name: string;
  documents: number;
  rejected: number;
  bytes: number;
  lag: number;
  backfill_percent: number;
  counted: boolean;
}

export interface Archive {
  role?: string;
  name?: string;
  point_ms: number | null;
}

export interface Cluster {
  cluster_id: string;
  seen_by: string;
  authoritative: boolean;
  compact: boolean;
  shards_planned: number;
  prefer_leaders: string[];
  control: { leader: string | null };
  health: { level: "ok" | "degraded" | "down"; summary: string; problems: string[] };
  nodes: ClusterNode[];
  shards: Shard[];
  moves: Move[];
  migrations: Migration[];
  hot_slots: HotSlot[];
  indexes: IndexStatus[];
  rebalancing: { paused: boolean; throttled: boolean; bytes_per_second: number };
  last_backup_ms: number | null;
  continuous_backup: Archive | null;
  standby: Archive | null;
  archives: Archive[];
}

/** An item of a collection. Its texts are read with `bytesOf`. */
export interface Item {
  id?: string;
  score?: number | string;
  expires_at_ms?: number;
  fields?: object[];
  last_id?: string;
}

export interface Collection {
  type: string;
  length: number;
  items: Item[];
  cursor: string | null;
}

/** A key in a list or in a change. */
export interface Listed {
  type?: string;
  length?: number;
  version: number;
  expires_at_ms?: number;
}

export interface Index {
  name: string;
  aliases?: Word[];
  definition: { type: string; prefixes: string[]; language?: string; fields: Record<string, { type: string }> };
}

export interface Hit {
  score?: number | null;
  hash?: Record<string, string>;
  hash_b64?: Record<string, string>;
  highlights?: Record<string, string>;
}

export interface SearchResults {
  total: number;
  results: Hit[];
  rejected?: number;
  facets?: Record<string, { value?: string; count: number }[]>;
}
