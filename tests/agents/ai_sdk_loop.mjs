// Streams a tool loop through the provider named by the first argument. providers.mjs is the snippet of docs/clients.md.
import { writeFile } from "node:fs/promises";
import { stepCountIs, streamText, tool } from "ai";
import { z } from "zod";
import * as providers from "./providers.mjs";

const [provider, prompt] = process.argv.slice(2);
const save = tool({
  inputSchema: z.object({ path: z.string(), text: z.string() }),
  execute: ({ path, text }) => writeFile(path, text).then(() => "Saved."),
});
const result = streamText({
  model: providers[provider],
  prompt,
  tools: { save },
  stopWhen: stepCountIs(3),
  providerOptions: { openai: { store: false } },
});
const steps = await result.steps;
console.log(JSON.stringify({ text: await result.text, reasoning: steps.map((step) => step.reasoningText) }));
