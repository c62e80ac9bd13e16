import { changes, openSession, retried } from "./raftkit.js";

type Session = Awaited<ReturnType<typeof openSession>>;

export async function countVisit(session: Session) {
  const params = { header: session.nextHeaders() };
  const counted = await retried((node, signal) =>
    node.POST("/v1/increment", { params, body: { key: "visits" }, signal }));
  return counted.value;
}

type Save = (token: number, lost: AbortSignal) => Promise<void>;
export function report(session: Session, save: Save) {
  return session.withLock("report", (token) => save(token, session.ended));
}

export async function follow(prefix: string, settings: Map<string, string | undefined>) {
  while (true) {
    const list = await retried((node, signal) =>
      node.GET("/v1/kv", { params: { query: { prefix } }, signal }));
    if (list.more) throw new Error("too many keys for one page");
    settings.clear();
    for (const { key, value } of list.items) settings.set(key, value);
    for await (const change of changes(prefix, list)) {
      if (change.type === "put") settings.set(change.key, change.value);
      else settings.delete(change.key);
    }
  }
}
