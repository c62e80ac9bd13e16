import { openSession, retried } from "./raftkit.js";

export async function work(session: Awaited<ReturnType<typeof openSession>>, _: string) {
  const params = { header: session.nextHeaders() };
  const body = { item: "ts", count: 1 };
  const count: number = (await retried((node) => node.POST("/v1/commands/add", { params, body }))).result;
  return [count, await session.withLock("report", async (token) => token)];
}
