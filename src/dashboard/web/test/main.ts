/** The page's tests. `tests/e2e/dashboard.rs` starts a cluster and runs them. */

import "./unit";
import "./browser";
