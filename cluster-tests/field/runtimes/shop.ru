require "net/http"

def price_basket = 20_000_000.times { |number| number % 7 }

run ->(env) do
  last = File.basename(env["PATH_INFO"])
  sleep rand * 0.02
  if last == "burn"
    price_basket
  else
    uri = URI(last == "tls" ? ENV["TLS_URL"] : ENV["BACKEND"] + last)
    Net::HTTP.start(uri.host, uri.port, use_ssl: last == "tls", verify_mode: 0) { |it| it.get(uri.path) }
  end
  [200, {}, ["ok"]]
end
