// Does one round of work for each line of input, and prints what it has found.
import { createInterface } from "node:readline";
import { openSession } from "./raftkit.js";
import { work } from "./work.js";

let session = await openSession();
for await (const line of createInterface({ input: process.stdin })) {
  let isNewSession = false;
  const found = await work(session, line).catch(async (error) => {
    if (error.message !== "SESSION_EXPIRED") throw error;
    isNewSession = true;
    session = await openSession();
    return work(session, line);
  });
  console.log(JSON.stringify([...found, isNewSession]));
}
await session.close();
process.exit();
