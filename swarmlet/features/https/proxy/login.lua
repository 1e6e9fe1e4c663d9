-- Asks a login service about a request, through the frontend "login". Only a status of 2xx sets
-- txn.admitted; without it, the next rule refuses the request.

local TIMEOUT, LARGEST_PAGE = 30, 64000
local FRAMING = {
  connection = true, ["content-length"] = true, ["transfer-encoding"] = true, upgrade = true,
  expect = true, ["keep-alive"] = true, te = true,
}

local function question(txn, backend, target)
  local host = txn:get_var("txn.host") .. (txn.sf:req_fhdr("host"):match(":%d+$") or "")
  local lines = {
    "GET " .. target .. " HTTP/1.0", "host: " .. host, "x-swarmlet-login: " .. backend,
    "x-forwarded-host: " .. host, "x-forwarded-method: " .. txn.sf:method(),
    "x-forwarded-uri: " .. txn.sf:pathq(),
  }
  for name, values in pairs(txn.http:req_get_headers()) do
    -- Of the headers that describe the request, the client's own never reach the login service.
    local describes = name == "host" or name:find("^x.swarmlet.") or name:find("^x.original.")
      or name:find("^x.forwarded.") and name ~= "x-forwarded-for" and name ~= "x-forwarded-proto"
    if not (FRAMING[name] or describes) then
      for index = 0, #values do table.insert(lines, name .. ": " .. values[index]) end
    end
  end
  return table.concat(lines, "\r\n") .. "\r\n\r\n"
end

local function ask(txn, socket, backend, target, copied)
  socket:settimeout(TIMEOUT)
  if not (socket:connect("unix@/login.sock") and socket:send(question(txn, backend, target))) then
    return
  end
  local status = tonumber((socket:receive("*l") or ""):match("^HTTP/1%.%d ([234]%d%d)") or "")
  local headers, line = {}, status and socket:receive("*l")
  while line and line ~= "" do
    local name, value = line:match("^([^:]+): *(.*)")
    if not FRAMING[name] then
      headers[name] = headers[name] or {}
      table.insert(headers[name], value)
    end
    line = socket:receive("*l")
  end
  if line and status >= 300 then
    return txn:reply({status = status, headers = headers, body = socket:receive(LARGEST_PAGE) or ""})
  elseif line then
    for name in copied:gmatch("[^,]+") do
      txn.http:req_del_header(name)
      for _, value in ipairs(headers[name] or {}) do txn.http:req_add_header(name, value) end
    end
    for index, value in ipairs(headers["set-cookie"] or {}) do
      txn:set_var("txn.cookie" .. index, value)
    end
    txn:set_var("txn.admitted", "yes")
  end
end

core.register_action("login", {"http-req"}, function(txn, backend, target, copied)
  local socket = core.tcp()
  local reply = ask(txn, socket, backend, target, copied)
  socket:close()
  if reply then
    txn:set_var("txn.why", "denied")
    txn:done(reply)
  end
end, 3)
