import { setTimeout as sleep } from "node:timers/promises";
import { EventSourceParserStream } from "eventsource-parser/stream";
import createClient, { type Client } from "openapi-fetch";
import type { components, paths } from "./api.js";

type Schemas = components["schemas"];
type Reply<T> = { data?: T; error?: Schemas["ErrorAnswer"]; response: Response };

const headers = { Authorization: `Bearer ${process.env.TOKEN}`, "Raftkit-Failover": "1" };
const nodes = process.env.NODES!.split(",").map((baseUrl) => createClient<paths>({ baseUrl, headers }));
let current = 0;

/** Sends a request to one node after another, for up to a minute. It must be safe to repeat. */
export async function retried<T>(send: (node: Client<paths>, signal: AbortSignal) => Promise<Reply<{ data: T }>>) {
  for (const until = Date.now() + 60_000; Date.now() < until; await sleep(200)) {
    const at = current;
    const reply = await send(nodes[at], AbortSignal.timeout(8_000)).catch(() => undefined);
    if (reply?.data) return reply.data.data;
    const error = reply?.error?.error;
    if (error && !error.retryable && reply.response.status < 500) throw new Error(error.code, { cause: error });
    current = (at + 1) % nodes.length;
  }
  throw new Error("no node has answered; a write may have been applied");
}

/** Opens a session for one write or lock request at a time. `ended` aborts when the session may have expired. */
export async function openSession() {
  const began = performance.now();
  const { session, ttl_ms, valid_ms } = await retried((node, signal) =>
    node.POST("/v1/sessions", { body: { ttl_ms: 30_000 }, signal }));
  const end = new AbortController();
  const endAfter = (sent: number) => setTimeout(() => end.abort(), sent + valid_ms - performance.now()).unref();
  let serial = 0;

  async function keepAlive() {
    for (let expiry = endAfter(began); ; ) {
      await sleep(ttl_ms / 3, undefined, { signal: end.signal, ref: false });
      const sent = performance.now();
      await retried((node, signal) => node.POST("/v1/sessions/keep-alive", { body: { session }, signal }));
      clearTimeout(expiry);
      expiry = endAfter(sent);
    }
  }
  keepAlive().catch((error) => end.abort(error));

  function nextHeaders() {
    const floor = serial++;
    return { "Raftkit-Session": session, "Raftkit-Serial": `${serial}`, "Raftkit-Acknowledged-Floor": `${floor}` };
  }

  async function withLock<T>(name: string, work: (token: number) => Promise<T>) {
    const place = ++serial;
    const body = { session, serial: place, acknowledged_floor: place - 1, name: `lock/${name}`, wait_ms: 2_000 };
    try {
      while (true) {
        const { token } = await retried((node, signal) => node.POST("/v1/places", { body, signal }));
        if (token === null) throw new Error("the lock request was withdrawn");
        if (token > 0) return await work(token);
      }
    } finally {
      await retried((node, signal) => node.POST("/v1/places/leave", { body: { session, place }, signal }));
    }
  }

  async function close() {
    end.abort();
    await retried((node, signal) => node.POST("/v1/sessions/close", { body: { session }, signal }));
  }

  return { nextHeaders, withLock, close, ended: end.signal };
}

/** Yields the changes after the revision of a list. It returns when you must list again. */
export async function* changes(prefix: string, list: Schemas["ListAnswer"]) {
  const header = { "Last-Event-ID": `${list.revision}`, "Raftkit-Cluster-Id": list.cluster_id };
  for (let at = current; ; at = (at + 1) % nodes.length, await sleep(200)) {
    const stop = new AbortController();
    const silence = setTimeout(() => stop.abort(), 8_000);
    const options = { params: { query: { prefix }, header }, signal: stop.signal };
    const revision: Schemas["KvEventBody"][] = [];
    try {
      const { data, error, response } = await nodes[at].GET("/v1/watch", { ...options, parseAs: "stream" });
      if (response.status === 410) return;
      if (error?.error && response.status < 500) throw new Error(error.error.code, { cause: error.error });
      const text = data?.pipeThrough(new TextDecoderStream());
      for await (const event of text?.pipeThrough(new EventSourceParserStream()) ?? []) {
        silence.refresh();
        if (event.event === "end") break;
        if (event.event !== "progress") revision.push(JSON.parse(event.data));
        if (event.id) {
          yield* revision.splice(0);
          header["Last-Event-ID"] = event.id;
        }
      }
    } catch (error) {
      if (!(error instanceof TypeError) && !stop.signal.aborted) throw error; // fetch reports the network so
    } finally {
      clearTimeout(silence);
      stop.abort();
    }
  }
}
