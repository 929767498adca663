// Starts SkyWalking's agent, which has no preload module of its own, and flushes it before the program exits.
const agent = require("skywalking-backend-js").default;
agent.start();
process.on("SIGTERM", () => Promise.resolve(agent.flush()).then(() => process.exit()));
