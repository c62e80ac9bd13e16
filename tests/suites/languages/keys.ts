import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { countVisit, follow, report } from "./app.js";
import { openSession, retried } from "./raftkit.js";

const settings = new Map<string, string | undefined>();
void follow("ts/", settings);

export async function work(session: Awaited<ReturnType<typeof openSession>>, value: string) {
  const key = `ts/${value}`;
  const params = { header: session.nextHeaders() };
  const written = await retried((node) => node.POST("/v1/write", { params, body: { put: { key, value } } }));
  const read = await retried((node) => node.GET("/v1/kv/{key}", { params: { path: { key } } }));
  assert.deepEqual([read.value, read.revision], [value, written.result.revision]);
  const count = await countVisit(session);
  while (!settings.has(key)) await sleep(50);
  assert.equal(settings.size, count);
  let token = 0;
  await report(session, async (granted) => void (token = granted));
  return [count, token];
}
