// `dotenv`. The container's variables and secrets are in `process.env` already, and `.env` is not deployed.

export function config(): { parsed: Record<string, string> } {
  return { parsed: {} };
}

export const configDotenv = config;

export default { config, configDotenv };
