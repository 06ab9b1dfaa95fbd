-- The guestbook's load for wrk: one request in twenty adds an entry. The prime number of sessions makes every session write in turn.
local SESSIONS = 101
local REQUESTS_PER_WRITE = 20
local count = 0

function request()
  count = count + 1
  local visitor = count % SESSIONS
  local headers = { Cookie = "session=" .. visitor }
  if count % REQUESTS_PER_WRITE == 0 then
    return wrk.format("POST", nil, headers, "Visitor " .. visitor .. ": This is entry " .. count .. " of this round.")
  end
  return wrk.format("GET", nil, headers)
end
