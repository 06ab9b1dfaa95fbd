// The Cache API. A cache may evict any entry at any time, and this one does so at once.

import { takeContent } from "./body.ts";
import { toSource } from "./content.ts";
import type { Response } from "./response.ts";

const cache = {
  async match(): Promise<undefined> {},
  async put(_request: unknown, response: Response): Promise<void> {
    // The response is usually a clone, whose unread stream would buffer the whole body.
    const content = takeContent(response);
    if (content !== null) toSource(content).cancel();
  },
  async delete(): Promise<boolean> {
    return false;
  },
};

export const caches = { default: cache, open: async () => cache };
