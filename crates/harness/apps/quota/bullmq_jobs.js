// BullMQ at a full quota. Each job fails its first attempt, and prints its second.

import { Queue, Worker } from "bullmq";

const connection = { url: process.env.REDIS_URL };

/** @param {import("bullmq").Job} job */
async function run(job) {
  if (job.attemptsMade === 0) throw new Error("planned");
  await job.updateProgress(100);
  console.log(`done ${job.data.number}`);
  return "a stored result";
}

if (process.argv[2] === "work") {
  new Worker("jobs", run, { connection }).on("error", console.error);
} else {
  const queue = new Queue("jobs", { connection }).on("error", console.error);
  for (let number = 0; number < 1000; number++) {
    try {
      await queue.add("job", { number, payload: "x".repeat(40_000) }, { attempts: 2 });
    } catch (error) {
      if (!String(error).includes("quota")) throw error;
      console.log(number);
      break;
    }
  }
  await queue.close();
}
