// The modules of `web.test.js`, which have to share one bundle.

export { Headers } from "../guest/web/headers.ts";
export { formatDate, formatNumber } from "../guest/web/locale.ts";
export { Request } from "../guest/web/request.ts";
export { Response } from "../guest/web/response.ts";
