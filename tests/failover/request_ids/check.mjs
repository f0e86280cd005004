// Checks that `doneBelow` never passes a write in flight, and moves on once that write ends.
import { RequestIds } from "../../../deploy/examples/node/request-ids.mjs";

const ids = new RequestIds();
const [first, second] = [ids.begin(), ids.begin()];
ids.end(second);
const third = ids.begin();
ids.end(first);
const sent = [first, second, third, ids.begin()].map((id) => `${id.seq}/${id.doneBelow}`).join(" ");
if (sent !== "1/1 2/1 3/1 4/3") throw new Error(`wrong seq/doneBelow: ${sent}`);
