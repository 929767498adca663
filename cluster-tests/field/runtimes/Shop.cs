// Shop PORT BACKEND TLS_URL
var builder = WebApplication.CreateBuilder();
builder.Logging.SetMinimumLevel(LogLevel.Warning);
var application = builder.Build();
var handler = new HttpClientHandler { ServerCertificateCustomValidationCallback = (_, _, _, _) => true };
var client = new HttpClient(handler);

long PriceBasket() {
    long total = 0;
    for (long number = 0; number < 500_000_000; number++) total += number % 7;
    return total;
}

application.MapGet("/burn", () => PriceBasket());
application.MapGet("/tls", () => client.GetStringAsync(args[2]));
application.MapGet("/work/{number}", async (int number) => {
    await Task.Delay(Random.Shared.Next(20));
    return await client.GetStringAsync(args[1] + number);
});
application.Run($"http://127.0.0.1:{args[0]}");
