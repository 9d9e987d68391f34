// Keeps the lease of a response whose body the program reads itself, after the page's turn has been reported. The end
// of that lease would end its login, and the proxy would cut the body off.
import { seconds } from "./crawl-log.js";
import type { Forwarder } from "./forwarder.js";

/** The time between two reminders. The forwarder forgets a download after two minutes without one. */
const REMINDER_MS = 30_000;
/** The seconds without a byte after which a download no longer keeps its lease, because nobody may ever read it. */
const LONGEST_SILENCE = 300;

export class Download {
  #readAt = seconds();
  #hasEnded = false;
  /** Ends the wait for the next reminder. */
  #wake?: () => void;

  /** Records that the program has read a part of the body. */
  noteBytes(): void {
    this.#readAt = seconds();
  }

  /** Records that the body has ended, has failed or was cancelled. */
  end(): void {
    this.#hasEnded = true;
    this.#wake?.();
  }

  /** Reminds the forwarder of the download until it ends. `id` is that of the answer to the page's report. */
  async keepLease(forwarder: Pick<Forwarder, "turn">, id: string | undefined): Promise<void> {
    let nextId = id;
    while (nextId) {
      if (!this.#hasEnded) await this.#pause();
      const stream = !this.#hasEnded && seconds() < this.#readAt + LONGEST_SILENCE;
      // The last answer has no ID. If a reminder is lost, the forwarder forgets the download by itself.
      const answer = await forwarder.turn({ id: nextId, stream }).catch(() => undefined);
      nextId = answer?.id;
    }
  }

  /** Returns a stream with the body of this response, which tells the download what the program does with it. */
  watch(response: { body: ReadableStream<Uint8Array> | null }): ReadableStream<Uint8Array> {
    // The body is locked only by the first read, so that undici can still close a response that the program has dropped.
    let reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
    return new ReadableStream({
      type: "bytes",
      pull: async (controller) => {
        reader ??= response.body?.getReader();
        const chunk = await nextChunk(reader).catch((error) => {
          this.end();
          throw error;
        });
        if (chunk) {
          this.noteBytes();
          // The stream takes over the chunk's memory, which a library may share with other chunks.
          if (!this.#hasEnded) controller.enqueue(new Uint8Array(chunk));
        } else if (!this.#hasEnded) {
          this.end();
          controller.close();
          controller.byobRequest?.respond(0);
        }
      },
      cancel: (reason) => {
        this.end();
        return (reader ?? response.body)?.cancel(reason);
      },
    });
  }

  #pause(): Promise<void> {
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, REMINDER_MS).unref();
      this.#wake = () => {
        clearTimeout(timer);
        resolve();
      };
    });
  }
}

/** Returns the next chunk that is not empty, or nothing at the end of the body. */
async function nextChunk(reader?: ReadableStreamDefaultReader<Uint8Array>): Promise<Uint8Array | undefined> {
  while (true) {
    const { value } = (await reader?.read()) ?? {};
    if (!value || value.length) return value;
  }
}
